// Answers the gate's calls: GET and PUT of a key's state, POST to evict keys, and alarms.

import { WRONG_MARK } from "./entries.js";
import { Entry } from "./entry.js";
import { UnknownFormatError, unpackState } from "./state.js";
import { Versions } from "./versions.js";

/** @import { IncomingMessage, OutgoingHttpHeaders } from "node:http" */
/** @import { Entries } from "./entries.js" */
/** @import { Lifecycle } from "./lifecycle.js" */

/**
 * @typedef {[status: number, body?: string | Uint8Array, headers?: OutgoingHttpHeaders]} Reply
 * @typedef {"moved" | "idle" | "lost"} UnloadReason
 */

/** The most that a gate carries for one key. */
const BODY_MAX_BYTES = 16 * 1024 * 1024;
const HOOK_URL = /^\/_keys(?:\/alarm)?(?:\?|$)/;

/** @param {IncomingMessage} request */
export function isForHook({ url }) {
  return HOOK_URL.test(url ?? "");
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
    if (request.method === "PUT") {
      return this.#import(key, body, request.headers["mandoline-mark"]?.toString(), inlineMaxBytesOf(request));
    }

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
    const bytes = entry.pack();
    return bytes.length > 0 ? [200, bytes] : [204];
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

    const { versions } = entry;
    const tag = entry.tag();
    if (tag !== undefined && entry.hasObject()) {
      // Responses carry states between two GETs, so a tag that comes back must not look unchanged. A number never does.
      headers.etag = `"${versions ? versions.observe(tag) : encodeURIComponent(tag)}"`;
    }
    const bytes = knownTag && knownTag === headers.etag ? undefined : entry.pack();
    if (versions) headers["mandoline-version"] = versions.noteExport(tag, bytes);
    if (!bytes) return [304, undefined, headers];
    return bytes.length > 0 ? [200, bytes, headers] : [204, undefined, headers];
  }

  /**
   * A server with alarms has to send this header for each key.
   * @param {Entry<T>} [entry]
   * @returns {OutgoingHttpHeaders}
   */
  #alarmHeader(entry) {
    if (!this.#lifecycle.alarmAt && !this.#lifecycle.rememberRequests) return {};
    const textWithoutEntry = this.#lifecycle.alarmAt ? "none" : "unknown";
    return { "mandoline-alarm": entry?.alarmText() ?? textWithoutEntry };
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
   * @param {number} [inlineMaxBytes]
   * @returns {Reply}
   */
  #import(key, body, mark, inlineMaxBytes) {
    try {
      const state = mark && body.length === 0 ? undefined : unpackState(this.#lifecycle, body);
      const entry = new Entry(this.#lifecycle, mark, state);
      /** @type {OutgoingHttpHeaders} */
      const headers = { ...(mark && { "mandoline-mark": mark }), ...(state && this.#alarmHeader(entry)) };
      if (mark && inlineMaxBytes !== undefined) {
        entry.versions = new Versions(entry, inlineMaxBytes);
        headers["mandoline-version"] = entry.versions.observePacked(entry.tag(), body);
      }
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
 * Returns how many bytes of state a response may carry, or nothing if responses must not describe the state.
 * @param {IncomingMessage} put
 */
function inlineMaxBytesOf({ headers, httpVersionMajor }) {
  const text = String(headers["mandoline-inline"]);
  // In a response of node:http2, this package could not keep the application from setting the same headers.
  return httpVersionMajor === 1 && /^\d{1,9}$/.test(text) ? Number(text) : undefined;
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
