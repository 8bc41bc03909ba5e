// Gives each key one object, and answers the calls of a gate with `--hook /_keys` and either
// `--carry` or `--store`. Copy this file as it is. It needs a gate of Mandoline 0.1.1 or later.

import type { EventEmitter } from "node:events";
import type { IncomingMessage, OutgoingHttpHeaders, ServerResponse } from "node:http";
import { unescape as percentDecode } from "node:querystring";
import type { Duplex } from "node:stream";

/** The most that a gate carries for one key. */
const BODY_MAX_BYTES = 16 * 1024 * 1024;

/** No PUT has this mark, so the gate rejects even a read from an entry that it has not loaded. */
const WRONG_MARK = "none";

const KEY_HAS_LEFT = "the key has left or was loaded again since this request began: end its session";

/** A key that is lost may belong to another server, so it is too late to store it. */
type UnloadReason = "moved" | "idle" | "lost";

type Reply = [status: number, body?: string | Uint8Array, headers?: OutgoingHttpHeaders];

type Request = Pick<IncomingMessage, "headers">;

/** What the server knows about a key. Each PUT makes a new entry. */
interface Entry<T> {
  /**
   * The gate sends a mark with each PUT, and accepts only state and responses that come back with it. An
   * entry that a request has made has no mark, so its fresh object cannot replace the real state.
   * A gate of 0.1.1 with `--carry` sends no marks at all, so such an entry still serves requests.
   */
  readonly mark?: string;
  object?: T;
  loading?: Promise<T>;
  /** Counts the objects that were dropped, because the next one may repeat their versions. */
  generation: number;
  /** The last GET has seen the key busy, so the gate's copy may lack the work's result. */
  wasBusy?: boolean;
  /** The running call of `alarm`. It may outlast the gate's wait, and then a retry must not start another. */
  ringing?: Promise<void>;
}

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
  /**
   * Return a short value that changes with each change of the object, such as a counter. A gate with a
   * store asks for the object after each output, and `pack` is skipped if the version is the same.
   */
  version?(object: T): string | number;
  /** Return true if the object has nothing worth keeping. Then the gate may evict it to make room. */
  isEmpty?(object: T): boolean;
  /** Return true while work goes on without a request. The key does not move until then. */
  isBusy?(object: T): boolean;
  /**
   * Returns when to call `alarm` for the object, in milliseconds since 1970. The time must follow from what `pack`
   * writes, because it is saved and moves with those bytes.
   */
  alarmAt?(object: T): number | undefined;
  /**
   * Handles that time, also after a move or a crash. Change the object in one step, so that it names another time or
   * none, or give `request` to `remove`. After an `await`, check the time again, because a request may have changed it.
   * An alarm that throws or keeps its time is retried.
   */
  alarm?(object: T, request: Request): void | Promise<void>;
  /** Writes an object that leaves or is idle to your store. After an error the object stays. */
  store?(object: T, key: string): Promise<void>;
  /**
   * Stops the timers of an object that is forgotten or removed. Later changes to the object are lost, so
   * also end its sessions that the gate cannot close, such as those of long polls.
   */
  close?(object: T): void;
}

/** Returns a request's key as the gate spells it. State under any other text would not move. */
export function keyOf(request: Request): string {
  const key = request.headers["mandoline-gate-key"];
  if (typeof key === "string") return percentDecode(key);
  throw new Error("no header mandoline-gate-key: call through a gate, with a key of up to 1,024 bytes");
}

export class Keys<T extends object> {
  readonly #entries = new Map<string, Entry<T>>();
  readonly #marksAtArrival = new WeakMap<Request, string | undefined>();
  readonly #markedServers = new WeakSet<EventEmitter>();
  readonly #lifecycle: Lifecycle<T>;

  constructor(lifecycle: Lifecycle<T>) {
    this.#lifecycle = lifecycle;
  }

  /**
   * Returns the object of a request's key. All requests share one load, and one that failed is tried again.
   * It also fails if the key was forgotten after the request's arrival. The handshake of a
   * Socket.IO session can be that old, so catch the error there, and disconnect the client.
   */
  async get(request: Request): Promise<T> {
    const entry = this.#entryOf(request);
    if (!entry) throw new Error(KEY_HAS_LEFT);
    if (entry.object) return entry.object;
    entry.loading ??= this.#load(keyOf(request), entry);
    return entry.loading;
  }

  /**
   * Deletes the state of a request's key, so the next `get` loads a new object. Returns false, and deletes
   * nothing, where `get` would fail. It does not throw then, because a socket's close handler may be that late.
   */
  remove(request: Request): boolean {
    const entry = this.#entryOf(request);
    if (entry) this.#dropObject(entry);
    return entry !== undefined;
  }

  /**
   * Answers a request if it is for the hook's path, and returns true then. Call this before any body
   * parser, because the limits of those are far below the size of a key's state.
   *
   * From its first call on, all responses of the request's server get their key's mark. That includes
   * WebSockets and Socket.IO, because the gate calls the hook before it passes on any request.
   */
  answerGate(request: IncomingMessage, response: ServerResponse): boolean {
    const { server } = request.socket as { server?: EventEmitter };
    if (server) this.#markAllResponses(server);
    if (!isForHook(request)) {
      this.#markResponse(request, response);
      return false;
    }
    const [, query] = (request.url ?? "").split("?");
    this.#answer(request, new URLSearchParams(query).get("key") ?? "").then(
      ([status, body, headers]) => response.writeHead(status, headers).end(body),
      (error) => {
        console.error(`${request.method} ${request.url} failed:`, error);
        response.writeHead(500).end();
      },
    );
    return true;
  }

  /** This wraps `emit`, because Socket.IO hides its requests from the server's other listeners. */
  #markAllResponses(server: EventEmitter): void {
    if (this.#markedServers.has(server)) return;
    this.#markedServers.add(server);
    const emit = server.emit.bind(server);
    server.emit = (event, ...values) => {
      if (event === "request" || event === "checkContinue") this.#markResponse(values[0], values[1]);
      if (event === "upgrade") this.#markUpgrade(values[0], values[1]);
      return emit(event, ...values);
    };
  }

  #markResponse(request: IncomingMessage, response: ServerResponse): void {
    const mark = !isForHook(request) && this.#markOf(request);
    if (mark) response.setHeader("mandoline-mark", mark);
  }

  /** A WebSocket library writes its response straight to the connection, so the mark goes into the first write. */
  #markUpgrade(request: Request, connection: Duplex): void {
    const mark = this.#markOf(request);
    if (!mark) return;
    const { write } = connection;
    const addMark = (head: string) => head.replace(/^HTTP\/.*\r\n/, (line) => `${line}mandoline-mark: ${mark}\r\n`);
    connection.write = (head: string | Uint8Array, ...rest: unknown[]) => {
      connection.write = write;
      const marked =
        typeof head === "string" ? addMark(head) : Buffer.from(addMark(Buffer.from(head).toString("latin1")), "latin1");
      return Reflect.apply(write, connection, [marked, ...rest]);
    };
  }

  /** Returns the mark of the only entry that a request may use, or nothing if the request has no key. */
  #markOf(request: Request): string | undefined {
    if (!request.headers["mandoline-gate-key"]) return undefined;
    // The first call for a request records the mark.
    this.#entryOf(request);
    return this.#marksAtArrival.get(request) ?? WRONG_MARK;
  }

  /**
   * Returns nothing if the key's mark has changed since the request's arrival. So a handler that runs on
   * after the key was forgotten cannot change the state that a later PUT has brought.
   */
  #entryOf(request: Request): Entry<T> | undefined {
    const key = keyOf(request);
    const entry = this.#entries.get(key) ?? { generation: 0 };
    if (!this.#marksAtArrival.has(request)) this.#marksAtArrival.set(request, entry.mark);
    if (this.#marksAtArrival.get(request) !== entry.mark) return undefined;
    this.#entries.set(key, entry);
    return entry;
  }

  async #load(key: string, entry: Entry<T>): Promise<T> {
    const { generation } = entry;
    try {
      // The wrapper turns a throw into a rejection, so `finally` runs after the caller has set `loading`.
      const object = await (async () => this.#lifecycle.load(key))();
      if (entry.generation !== generation) {
        this.#lifecycle.close?.(object);
        throw new Error("the key was forgotten or removed during its load");
      }
      entry.object = object;
      return object;
    } finally {
      if (entry.generation === generation) entry.loading = undefined;
    }
  }

  async #answer(request: IncomingMessage, key: string): Promise<Reply> {
    // Only the gate can send this header.
    if (request.headers["mandoline-hook"] !== "1") return [403];
    if (request.method === "GET") return this.#export(key, request.headers["if-none-match"]);
    if (request.url?.startsWith("/_keys/alarm")) return this.#ring(key);
    const body = await readBody(request);
    if (!body) return [413];
    if (request.method === "PUT") return this.#import(key, body, request.headers["mandoline-mark"]?.toString());

    const { keys, reason } = JSON.parse(body.toString()) as { keys: string[]; reason: UnloadReason };
    const busy: string[] = [];
    for (const key of keys) if (!(await this.#unload(key, reason))) busy.push(key);
    return busy.length > 0 ? [409, JSON.stringify({ busy })] : [204];
  }

  async #export(key: string, knownTag?: string): Promise<Reply> {
    const entry = this.#entries.get(key);
    if (!entry) return [204, undefined, this.#alarmHeader()];
    if (entry.mark) return this.#snapshot(entry, knownTag);
    await entry.loading?.catch(() => {});
    if (this.#isBusy(entry)) return [409];
    if (!entry.object || this.#isEmpty(entry.object)) return [204];
    return [200, this.#pack(entry.object)];
  }

  /**
   * Answers at once, because a gate with a store holds the key's output meanwhile. A load runs only
   * for a key without state, so "no state" is the right answer until the load has ended.
   */
  #snapshot(entry: Entry<T>, knownTag?: string): Reply {
    const { object } = entry;
    const headers: OutgoingHttpHeaders = { "mandoline-mark": entry.mark, ...this.#alarmHeader(object) };
    // The gate may save a busy key, but does not move it or close its sockets.
    entry.wasBusy = this.#isBusy(entry);
    if (entry.wasBusy) headers["mandoline-busy"] = "1";
    if (!object || this.#isEmpty(object)) return [204, undefined, headers];
    if (this.#lifecycle.version) {
      headers.etag = `"${entry.generation}-${encodeURIComponent(this.#lifecycle.version(object))}"`;
      if (headers.etag === knownTag) return [304, undefined, headers];
    }
    return [200, this.#pack(object), headers];
  }

  /** A server with alarms has to send this header for each key. */
  #alarmHeader(object?: T): OutgoingHttpHeaders {
    if (!this.#lifecycle.alarmAt) return {};
    return { "mandoline-alarm": String((object && this.#lifecycle.alarmAt(object)) ?? "none") };
  }

  async #ring(key: string): Promise<Reply> {
    const request = { headers: { "mandoline-gate-key": encodeURIComponent(key) } };
    const entry = this.#entries.has(key) ? this.#entryOf(request) : undefined;
    const object = entry?.object;
    // A request may have changed the time since the gate has asked for it.
    if (entry && object && (this.#lifecycle.alarmAt?.(object) ?? Number.POSITIVE_INFINITY) <= Date.now()) {
      entry.ringing ??= (async () => this.#lifecycle.alarm?.(object, request))().finally(() => {
        entry.ringing = undefined;
      });
      await entry.ringing;
    }
    return [204, undefined, { "mandoline-mark": entry?.mark ?? WRONG_MARK }];
  }

  /** Only state can have an alarm, so an object with a time is not empty. */
  #isEmpty(object: T): boolean {
    return Boolean(this.#lifecycle.isEmpty?.(object)) && this.#lifecycle.alarmAt?.(object) === undefined;
  }

  #pack(object: T): Buffer {
    const firstLine = Buffer.from(`format ${this.#lifecycle.format}\n`);
    return Buffer.concat([firstLine, Buffer.from(this.#lifecycle.pack(object))]);
  }

  #import(key: string, body: Buffer, mark?: string): Reply {
    const accepted: Reply = [204, undefined, mark ? { "mandoline-mark": mark } : {}];
    if (mark && body.length === 0) {
      this.#replace(key, { mark, generation: 0 });
      return accepted;
    }
    const [firstLine, digits] = /^format (\d{1,9})\n/.exec(body.toString("latin1", 0, 20)) ?? ["", "0"];
    const format = Number(digits);
    if (format !== this.#lifecycle.format && !this.#lifecycle.alsoReads?.includes(format)) {
      console.error(`a key is refused, because this version cannot read format ${format}`);
      return [422];
    }
    const object = this.#lifecycle.unpack(body.subarray(firstLine.length), format);
    const headers = { ...accepted[2], ...this.#alarmHeader(object) };
    this.#replace(key, { mark, object, generation: 0 });
    return [204, undefined, headers];
  }

  /** Returns false if the object is busy, and stays. */
  async #unload(key: string, reason: UnloadReason): Promise<boolean> {
    const entry = this.#entries.get(key);
    if (!entry) return true;
    if (reason !== "lost") {
      if (!entry.mark) await entry.loading?.catch(() => {});
      if (this.#isBusy(entry)) return false;
      if (entry.wasBusy) {
        // One refusal lets the gate fetch the work's result. More would keep the key for ever if no GET comes.
        entry.wasBusy = false;
        return false;
      }
      if (entry.object) await this.#lifecycle.store?.(entry.object, key);
    }
    if (this.#entries.get(key) === entry) this.#replace(key, undefined);
    return true;
  }

  #isBusy({ object, loading }: Entry<T>): boolean {
    return Boolean(object ? this.#lifecycle.isBusy?.(object) : loading);
  }

  #replace(key: string, entry: Entry<T> | undefined): void {
    const old = this.#entries.get(key);
    if (entry) this.#entries.set(key, entry);
    else this.#entries.delete(key);
    if (old) this.#dropObject(old);
  }

  #dropObject(entry: Entry<T>): void {
    const { object } = entry;
    entry.object = undefined;
    entry.loading = undefined;
    entry.generation++;
    if (object) this.#lifecycle.close?.(object);
  }
}

function isForHook({ url }: IncomingMessage): boolean {
  return ["/_keys", "/_keys/alarm"].includes(url?.split("?")[0] ?? "");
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
