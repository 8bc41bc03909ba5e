// The class that a server uses.

import { Entries, keyOf } from "./entries.js";
import { Hook, isForHook } from "./hook.js";
import { Marker } from "./marks.js";
import { identify } from "./requests.js";

/** @import { EventEmitter } from "node:events" */
/** @import { IncomingMessage, ServerResponse } from "node:http" */
/** @import { Lifecycle, Request } from "./lifecycle.js" */
/** @import { HttpRequest } from "./requests.js" */

/** Proxies and clients repeat a request for less than this time. */
const REMEMBER_MIN_MS = 5 * 60 * 1000;
/** With this limit, the time at which an id is forgotten is a valid alarm. */
const REMEMBER_MAX_MS = 100 * 365 * 24 * 60 * 60 * 1000;

/**
 * The objects of a server, one for each key.
 * @template {object} T
 */
export class Keys {
  #rememberRequests;
  #entries;
  #hook;
  #marker;

  /** @param {Lifecycle<T>} lifecycle */
  constructor(lifecycle) {
    const { rememberRequests } = lifecycle;
    if (rememberRequests !== undefined && !isValidDuration(rememberRequests)) {
      throw new RangeError("rememberRequests must be whole milliseconds, from 300000 (5 minutes) to 100 years");
    }
    this.#rememberRequests = rememberRequests;
    this.#entries = new Entries(lifecycle);
    this.#hook = new Hook(lifecycle, this.#entries);
    this.#marker = new Marker(this.#entries);
  }

  /**
   * Returns the object of a request's key. All requests share one load, and one that failed is tried again.
   * It also fails if the key was forgotten after the request's arrival. The handshake of a
   * Socket.IO session can be that old, so catch the error there, and disconnect the client.
   * @param {Request} request
   * @returns {Promise<T>}
   */
  async get(request) {
    return this.#entryOf(request).open(keyOf(request));
  }

  /**
   * Changes the object of a request's key once, however often a request with this `Idempotency-Key` comes.
   * A repeat gets the first result. Without that header, it just runs the change.
   *
   * It fails with a `RequestError` if the id is invalid or belongs to another request, or if the key has too many.
   * @template R
   * @param {HttpRequest} request
   * @param {string | Uint8Array} body The request's body, which must be the same in a repeat.
   * @param {(object: T) => R} change Must not be async, and returns a JSON value. If it throws, the id is not
   *   recorded, so throw before you change the object.
   * @returns {Promise<R>}
   */
  async once(request, body, change) {
    if (!this.#rememberRequests)
      throw new Error("once needs rememberRequests in the lifecycle: set it to 300000 or more");
    if (typeof body !== "string" && !(body instanceof Uint8Array)) {
      throw new TypeError("once needs the body as a string or bytes: for a parsed one, pass JSON.stringify(body)");
    }
    const identity = identify(request, body);

    // A repeat loads no object, because that would bring a removed key back. During a load, another request
    // may record the same id, so all checks are made again after it.
    for (;;) {
      const entry = this.#entryOf(request);
      entry.requests.prune(Date.now());
      const known = identity && entry.requests.admit(identity);
      if (known) return JSON.parse(known);
      if (!entry.object) {
        if (!(await entry.open(keyOf(request)))) throw new TypeError("the lifecycle's load must return an object");
        continue;
      }

      const result = change(entry.object);
      if (!identity) return requireSynchronous(result);
      let resultJson = "null";
      try {
        resultJson = JSON.stringify(requireSynchronous(result)) ?? "null";
      } finally {
        // The change has happened even if its result is not JSON, so a repeat must not run it again.
        entry.requests.record(identity, Date.now() + this.#rememberRequests, resultJson);
      }
      return JSON.parse(resultJson);
    }
  }

  /**
   * Deletes the object of a request's key, so the next `get` loads a new one. Returns false, and deletes
   * nothing, where `get` would fail. It does not throw then, because a socket's close handler may be that late.
   * @param {Request} request
   */
  remove(request) {
    const entry = this.#entries.entryOf(request);
    entry?.dropObject();
    return entry !== undefined;
  }

  /**
   * Answers a request if it is for the hook's path, and returns true then. Call this before any body
   * parser, because the limits of those are far below the size of a key's state.
   *
   * From its first call on, all responses of the request's server get their key's mark. That includes
   * WebSockets and Socket.IO, because the gate calls the hook before it passes on any request.
   * @param {IncomingMessage} request
   * @param {ServerResponse} response
   */
  answerGate(request, response) {
    const { server } = /** @type {{ server?: EventEmitter }} */ (request.socket);
    if (server) this.#marker.markAllResponses(server);
    if (!isForHook(request)) {
      // Only a request that came before the first call lacks its mark.
      if (!response.hasHeader("mandoline-mark")) this.#marker.markResponse(request, response);
      return false;
    }
    this.#hook.answer(request).then(
      ([status, body, headers]) => response.writeHead(status, headers).end(body),
      (error) => {
        // The query has the key, which may be a secret.
        console.error(`${request.method} ${request.url?.split("?")[0]} failed:`, error);
        response.writeHead(500).end();
      },
    );
    return true;
  }

  /** @param {Request} request */
  #entryOf(request) {
    const entry = this.#entries.entryOf(request);
    if (!entry) throw new Error("the key has left or was loaded again since this request began: end its session");
    return entry;
  }
}

/** @param {number} milliseconds */
function isValidDuration(milliseconds) {
  return Number.isInteger(milliseconds) && milliseconds >= REMEMBER_MIN_MS && milliseconds <= REMEMBER_MAX_MS;
}

/**
 * @template R
 * @param {R} result
 */
function requireSynchronous(result) {
  if (result instanceof Promise)
    throw new TypeError("the change of once must not be async: await before you call once");
  return result;
}
