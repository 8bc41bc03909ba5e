// Gives each key one object, and answers the calls of a gate with `--hook /_keys --carry`.
// Copy this file as it is. It needs a gate of Mandoline 0.1.1.

import type { IncomingMessage, ServerResponse } from "node:http";

/** The most that a gate carries for one key. */
const BODY_MAX_BYTES = 16 * 1024 * 1024;

/** A key that is lost may belong to another server, so it is too late to store it. */
type UnloadReason = "moved" | "idle" | "lost";

type Reply = [status: number, body?: string | Uint8Array];

/** How your objects begin, move and end. */
export interface Lifecycle<T> {
  /** The number of the format that `pack` writes, from 1. Raise it when older versions could not read the bytes. */
  format: number;
  /** The other formats that `unpack` reads. Bytes that were not written by this file have format 0. */
  alsoReads?: number[];
  /** Makes the object of a key that has not arrived with one. It may read a store. */
  load(key: string): T | Promise<T>;
  pack(object: T): string | Uint8Array;
  /**
   * Throw if you cannot read the bytes, so that the key stays at its old server. Start no timers
   * here, because the key may never arrive.
   */
  unpack(bytes: Buffer, format: number): T;
  /** Return true if the object has nothing worth keeping. Then the gate may evict it to make room. */
  isEmpty?(object: T): boolean;
  /** Return true while work goes on without a request. The key does not move until then. */
  isBusy?(object: T): boolean;
  /** Writes an object that leaves or is idle to your store. After an error the object stays. */
  store?(object: T, key: string): Promise<void>;
  /** Stops the timers of an object that is forgotten. */
  close?(object: T): void;
}

/** Returns a request's key as the gate spells it. State under any other text would not move. */
export function keyOf(request: Pick<IncomingMessage, "headers">): string {
  const key = request.headers["mandoline-gate-key"];
  if (typeof key === "string") return decodeURIComponent(key);
  throw new Error("no header mandoline-gate-key: call through a gate of 0.1.1, with a key of up to 1,024 bytes");
}

export class Keys<T extends object> {
  readonly #objects = new Map<string, Promise<T>>();
  readonly #lifecycle: Lifecycle<T>;

  constructor(lifecycle: Lifecycle<T>) {
    this.#lifecycle = lifecycle;
  }

  /** Returns the object of a request's key. All requests share one load, and one that failed is tried again. */
  async get(request: Pick<IncomingMessage, "headers">): Promise<T> {
    const key = keyOf(request);
    const known = this.#objects.get(key);
    if (known) return known;
    const loading = (async () => this.#lifecycle.load(key))();
    this.#objects.set(key, loading);
    loading.catch(() => this.#objects.delete(key));
    return loading;
  }

  /**
   * Answers a request if it is for the hook's path, and returns true then. Call this before any body
   * parser, because the limits of those are far below the size of a key's state.
   */
  answerGate(request: IncomingMessage, response: ServerResponse): boolean {
    const [path, query] = (request.url ?? "").split("?");
    if (path !== "/_keys") return false;
    this.#answer(request, new URLSearchParams(query).get("key") ?? "").then(
      ([status, body]) => response.writeHead(status).end(body),
      (error) => {
        console.error(`${request.method} ${request.url} failed:`, error);
        response.writeHead(500).end();
      },
    );
    return true;
  }

  async #answer(request: IncomingMessage, key: string): Promise<Reply> {
    // Only the gate can send this header.
    if (request.headers["mandoline-hook"] !== "1") return [403];
    if (request.method === "GET") return this.#export(key);
    const body = await readBody(request);
    if (!body) return [413];
    if (request.method === "PUT") return this.#import(key, body);

    const { keys, reason } = JSON.parse(body.toString()) as { keys: string[]; reason: UnloadReason };
    const busy: string[] = [];
    for (const key of keys) if (!(await this.#unload(key, reason))) busy.push(key);
    return busy.length > 0 ? [409, JSON.stringify({ busy })] : [204];
  }

  async #export(key: string): Promise<Reply> {
    const object = await this.#find(key);
    if (object && this.#lifecycle.isBusy?.(object)) return [409];
    if (!object || this.#lifecycle.isEmpty?.(object)) return [204];
    const firstLine = Buffer.from(`format ${this.#lifecycle.format}\n`);
    return [200, Buffer.concat([firstLine, Buffer.from(this.#lifecycle.pack(object))])];
  }

  async #import(key: string, body: Buffer): Promise<Reply> {
    const [firstLine, digits] = /^format (\d{1,9})\n/.exec(body.toString("latin1", 0, 20)) ?? ["", "0"];
    const format = Number(digits);
    if (format !== this.#lifecycle.format && !this.#lifecycle.alsoReads?.includes(format)) {
      console.error(`a key stays at its old server, because this version cannot read format ${format}`);
      return [422];
    }
    const object = this.#lifecycle.unpack(body.subarray(firstLine.length), format);
    await this.#unload(key, "lost");
    this.#objects.set(key, Promise.resolve(object));
    return [204];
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

/** Returns nothing for a body above the limit. It reads on to the end, so that the response reaches the gate. */
async function readBody(request: IncomingMessage): Promise<Buffer | undefined> {
  if (request.readableEnded) throw new Error("the body was read already: call answerGate before any body parser");
  const chunks: Buffer[] = [];
  let size = 0;
  for await (const chunk of request) {
    size += chunk.length;
    if (size <= BODY_MAX_BYTES) chunks.push(chunk);
  }
  return size <= BODY_MAX_BYTES ? Buffer.concat(chunks) : undefined;
}
