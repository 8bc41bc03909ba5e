// The entries of all keys, and which of them a request may use.

import { unescape as percentDecode } from "node:querystring";
import { Entry } from "./entry.js";

/** @import { Lifecycle, Request } from "./lifecycle.js" */

/** No PUT has this mark, so the gate rejects even a read from an entry that it has not loaded. */
export const WRONG_MARK = "none";

/**
 * Returns a request's key as the gate spells it. State under any other text would not move.
 * @param {Request} request
 */
export function keyOf(request) {
  const key = request.headers["mandoline-gate-key"];
  if (typeof key === "string") return key.includes("%") ? percentDecode(key) : key;
  throw new Error("no header mandoline-gate-key: call through a gate, with a key of up to 1,024 bytes");
}

/** @template T */
export class Entries {
  /** @type {Map<string, Entry<T>>} */
  #entries = new Map();
  /** @type {WeakMap<Request, string>} */
  #marksAtArrival = new WeakMap();
  #lifecycle;

  /** @param {Lifecycle<T>} lifecycle */
  constructor(lifecycle) {
    this.#lifecycle = lifecycle;
  }

  /** @param {string} key */
  find(key) {
    return this.#entries.get(key);
  }

  /**
   * Returns nothing if the key's mark has changed since the request's arrival. So a handler that runs on
   * after the key was forgotten cannot change the state that a later PUT has brought.
   * @param {Request} request
   */
  entryOf(request) {
    const key = keyOf(request);
    const known = this.#entries.get(key);
    const markAtArrival = this.#marksAtArrival.get(request);
    const mark = known?.mark ?? WRONG_MARK;
    if (markAtArrival === undefined) this.#marksAtArrival.set(request, mark);
    else if (markAtArrival !== mark) return undefined;
    if (known) return known;

    const entry = new Entry(this.#lifecycle);
    this.#entries.set(key, entry);
    return entry;
  }

  /**
   * Returns the mark of the only entry that a request may use. The request must have been given to `entryOf`.
   * @param {Request} request
   */
  markOf(request) {
    return this.#marksAtArrival.get(request) ?? WRONG_MARK;
  }

  /**
   * @param {string} key
   * @param {Entry<T> | undefined} entry
   */
  replace(key, entry) {
    const old = this.#entries.get(key);
    if (entry) this.#entries.set(key, entry);
    else this.#entries.delete(key);
    old?.dropObject();
  }
}
