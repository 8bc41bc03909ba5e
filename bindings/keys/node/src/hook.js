// Answers the gate's calls: GET and PUT of a key's state, POST to evict keys, and alarms.

import { WRONG_MARK } from "./entries.js";
import { Entry } from "./entry.js";
import { packState, UnknownFormatError, unpackState } from "./state.js";

/** @import { IncomingMessage, OutgoingHttpHeaders } from "node:http" */
/** @import { Entries } from "./entries.js" */
/** @import { Lifecycle } from "./lifecycle.js" */

/**
 * @typedef {[status: number, body?: string | Uint8Array, headers?: OutgoingHttpHeaders]} Reply
 * @typedef {"moved" | "idle" | "lost"} UnloadReason
 */

/** The most that a gate carries for one key. */
const BODY_MAX_BYTES = 16 * 1024 * 1024;

/** @param {IncomingMessage} request */
export function isForHook({ url }) {
  return ["/_keys", "/_keys/alarm"].includes(url?.split("?")[0] ?? "");
}

/** @template T */
export class Hook {
  #lifecycle;
  #entries;

  /**
   * @param {Lifecycle<T>} lifecycle
   * @param {Entries<T>} entries
   */
  constructor(lifecycle, entries) {
    this.#lifecycle = lifecycle;
    this.#entries = entries;
  }

  /**
   * @param {IncomingMessage} request
   * @returns {Promise<Reply>}
   */
  async answer(request) {
    // Only the gate can send this header.
    if (request.headers["mandoline-hook"] !== "1") return [403];
    const [path, query] = (request.url ?? "").split("?");
    const key = new URLSearchParams(query).get("key") ?? "";
    if (request.method === "GET") return this.#export(key, request.headers["if-none-match"]);
    if (path === "/_keys/alarm") return this.#ring(key);
    const body = await readBody(request);
    if (!body) return [413];
    if (request.method === "PUT") return this.#import(key, body, request.headers["mandoline-mark"]?.toString());

    /** @type {{ keys: string[], reason: UnloadReason }} */
    const { keys, reason } = JSON.parse(body.toString());
    const busy = [];
    for (const key of keys) if (!(await this.#unload(key, reason))) busy.push(key);
    return busy.length > 0 ? [409, JSON.stringify({ busy })] : [204];
  }

  /**
   * @param {string} key
   * @param {string} [knownTag]
   * @returns {Promise<Reply>}
   */
  async #export(key, knownTag) {
    const entry = this.#entries.find(key);
    if (!entry) return [204, undefined, this.#alarmHeader()];
    if (entry.mark) return this.#snapshot(entry, knownTag);
    await entry.loading?.catch(() => {});
    if (entry.isBusy()) return [409];
    const state = entry.state();
    return state ? [200, packState(this.#lifecycle, state)] : [204];
  }

  /**
   * Answers at once, because a gate with a store holds the key's output meanwhile. A load runs only
   * for a key without an object, so "no object" is the right answer until the load has ended.
   * @param {Entry<T>} entry
   * @param {string} [knownTag]
   * @returns {Reply}
   */
  #snapshot(entry, knownTag) {
    /** @type {OutgoingHttpHeaders} */
    const headers = { "mandoline-mark": entry.mark, ...this.#alarmHeader(entry) };
    // The gate may save a busy key, but does not move it or close its sockets.
    entry.wasBusy = entry.isBusy();
    if (entry.wasBusy) headers["mandoline-busy"] = "1";
    const state = entry.state();
    if (!state) return [204, undefined, headers];
    const tag = entry.tag();
    if (tag) headers.etag = tag;
    if (tag && tag === knownTag) return [304, undefined, headers];
    return [200, packState(this.#lifecycle, state), headers];
  }

  /**
   * A server with alarms has to send this header for each key.
   * @param {Entry<T>} [entry]
   * @returns {OutgoingHttpHeaders}
   */
  #alarmHeader(entry) {
    if (!this.#lifecycle.alarmAt && !this.#lifecycle.rememberRequests) return {};
    const isUnknown = entry ? entry.hasUnknownAlarm() : !this.#lifecycle.alarmAt;
    return { "mandoline-alarm": isUnknown ? "unknown" : String(entry?.alarmAt() ?? "none") };
  }

  /**
   * @param {string} key
   * @returns {Promise<Reply>}
   */
  async #ring(key) {
    const request = { headers: { "mandoline-gate-key": encodeURIComponent(key) } };
    const entry = this.#entries.find(key) && this.#entries.entryOf(request);
    await entry?.ring(request);
    return [204, undefined, { "mandoline-mark": entry?.mark ?? WRONG_MARK }];
  }

  /**
   * @param {string} key
   * @param {Buffer} body
   * @param {string} [mark]
   * @returns {Reply}
   */
  #import(key, body, mark) {
    try {
      const state = mark && body.length === 0 ? undefined : unpackState(this.#lifecycle, body);
      const entry = new Entry(this.#lifecycle, mark, state);
      const headers = { ...(mark && { "mandoline-mark": mark }), ...(state && this.#alarmHeader(entry)) };
      this.#entries.replace(key, entry);
      return [204, undefined, headers];
    } catch (error) {
      if (!(error instanceof UnknownFormatError)) throw error;
      console.error(`a key is refused, because this version cannot read ${error.message}`);
      return [422];
    }
  }

  /**
   * Returns false if the object is busy, and stays.
   * @param {string} key
   * @param {UnloadReason} reason
   */
  async #unload(key, reason) {
    const entry = this.#entries.find(key);
    if (!entry) return true;
    // A key that is lost may belong to another server, so it is too late to store it.
    if (reason !== "lost") {
      if (!entry.mark) await entry.loading?.catch(() => {});
      if (entry.isBusy()) return false;
      if (entry.wasBusy) {
        // One refusal lets the gate fetch the work's result. More would keep the key for ever if no GET comes.
        entry.wasBusy = false;
        return false;
      }
      if (entry.object) await this.#lifecycle.store?.(entry.object, key);
    }
    if (this.#entries.find(key) === entry) this.#entries.replace(key, undefined);
    return true;
  }
}

/**
 * Returns nothing for a body above the limit. It reads on to the end, so that the response reaches the gate.
 * @param {IncomingMessage} request
 */
async function readBody(request) {
  if (request.readableEnded) throw new Error("the body was read already: call answerGate before any body parser");
  const chunks = [];
  let size = 0;
  for await (const chunk of request) {
    size += chunk.length;
    if (size <= BODY_MAX_BYTES) chunks.push(chunk);
  }
  return size <= BODY_MAX_BYTES ? Buffer.concat(chunks) : undefined;
}
