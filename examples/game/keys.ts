// Gives each key one object, and answers the calls of a gate with `--hook /_keys --carry`.
// Copy this file as it is.

import type { IncomingMessage, ServerResponse } from "node:http";
import { buffer, json } from "node:stream/consumers";

/** A key that is lost may belong to another server, so it is too late to store it. */
type UnloadReason = "moved" | "idle" | "lost";

/** How your objects begin, move and end. */
export interface Lifecycle<T> {
  /** Makes the object of a key that has not arrived with one. It may read a store. */
  load(key: string): T | Promise<T>;
  pack(object: T): string | Uint8Array;
  /**
   * Throw if you cannot read the bytes, so that the key stays at its old server. Start no timers
   * here, because the key may never arrive.
   */
  unpack(bytes: Buffer): T;
  /** Return true while work goes on without a request. The key does not move until then. */
  isBusy?(object: T): boolean;
  /** Writes an object that leaves or is idle to your store. After an error the object stays. */
  store?(object: T, key: string): Promise<void>;
  /** Stops the timers of an object that is forgotten. */
  close?(object: T): void;
}

export class Keys<T extends object> {
  readonly #objects = new Map<string, Promise<T>>();
  readonly #lifecycle: Lifecycle<T>;

  constructor(lifecycle: Lifecycle<T>) {
    this.#lifecycle = lifecycle;
  }

  /** Returns the object of a key. All requests share one load, and one that failed is tried again. */
  get(key: string): Promise<T> {
    const known = this.#objects.get(key);
    if (known) return known;
    const loading = (async () => this.#lifecycle.load(key))();
    this.#objects.set(key, loading);
    loading.catch(() => this.#objects.delete(key));
    return loading;
  }

  /** Answers a request if it is for the hook's path, and returns true then. */
  answerGate(request: IncomingMessage, response: ServerResponse): boolean {
    const [path, query] = (request.url ?? "").split("?");
    if (path !== "/_keys") return false;
    // Only the gate can send this header.
    if (request.headers["mandoline-hook"] !== "1") {
      response.writeHead(403).end();
      return true;
    }
    this.#answer(request, new URLSearchParams(query).get("key") ?? "").then(
      ([status, body]) => response.writeHead(status).end(body),
      (error) => {
        console.error(`${request.method} ${request.url} failed:`, error);
        response.writeHead(500).end();
      },
    );
    return true;
  }

  async #answer(request: IncomingMessage, key: string): Promise<[status: number, body?: string | Uint8Array]> {
    if (request.method === "GET") {
      const object = await this.#find(key);
      if (!object) return [204];
      return this.#lifecycle.isBusy?.(object) ? [409] : [200, this.#lifecycle.pack(object)];
    }
    if (request.method === "PUT") {
      const object = this.#lifecycle.unpack(await buffer(request));
      await this.#unload(key, "lost");
      this.#objects.set(key, Promise.resolve(object));
      return [204];
    }
    const { keys, reason } = (await json(request)) as { keys: string[]; reason: UnloadReason };
    const busy: string[] = [];
    for (const key of keys) if (!(await this.#unload(key, reason))) busy.push(key);
    return busy.length > 0 ? [409, JSON.stringify({ busy })] : [204];
  }

  /** Returns false if the object is busy, and stays. */
  async #unload(key: string, reason: UnloadReason): Promise<boolean> {
    const object = await this.#find(key);
    if (!object) return true;
    if (reason !== "lost") {
      if (this.#lifecycle.isBusy?.(object)) return false;
      await this.#lifecycle.store?.(object, key);
    }
    this.#objects.delete(key);
    this.#lifecycle.close?.(object);
    return true;
  }

  async #find(key: string): Promise<T | undefined> {
    return this.#objects.get(key)?.catch(() => undefined);
  }
}
