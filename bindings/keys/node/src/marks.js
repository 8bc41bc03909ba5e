// Adds to each response the mark of its key, which proves to the gate which copy the handler has used.

import { keyOf } from "./entries.js";
import { isForHook } from "./hook.js";
import { addLinesAtEnd, ignoreReservedHeaders, withoutReservedLines } from "./inline.js";

/** @import { EventEmitter } from "node:events" */
/** @import { IncomingMessage, ServerResponse } from "node:http" */
/** @import { Duplex } from "node:stream" */
/** @import { Entries } from "./entries.js" */

/** @template T */
export class Marker {
  /** @type {WeakSet<EventEmitter>} */
  #markedServers = new WeakSet();
  #entries;

  /** @param {Entries<T>} entries */
  constructor(entries) {
    this.#entries = entries;
  }

  /**
   * This wraps `emit`, because Socket.IO hides its requests from the server's other listeners.
   * @param {EventEmitter} server
   */
  markAllResponses(server) {
    if (this.#markedServers.has(server)) return;
    this.#markedServers.add(server);
    const emit = server.emit.bind(server);
    server.emit = (event, ...values) => {
      if (event === "request" || event === "checkContinue") this.markResponse(values[0], values[1]);
      if (event === "upgrade") this.#markUpgrade(values[0], values[1]);
      return emit(event, ...values);
    };
  }

  /**
   * @param {IncomingMessage} request
   * @param {ServerResponse} response
   */
  markResponse(request, response) {
    if (!request.headers["mandoline-gate-key"] || isForHook(request)) return;
    const entry = this.#entries.entryOf(request);
    response.setHeader("mandoline-mark", this.#entries.markOf(request));

    const versions = entry?.versions;
    if (!versions) return;
    const key = keyOf(request);
    ignoreReservedHeaders(response);
    // An entry that has left has lost its object, and the gate must not take that for a change.
    addLinesAtEnd(response, () => (this.#entries.find(key) === entry ? versions.headerLines() : ""));
  }

  /**
   * A WebSocket library writes its response straight to the connection, so the mark goes into the first write.
   * @param {IncomingMessage} request
   * @param {Duplex} connection
   */
  #markUpgrade(request, connection) {
    if (!request.headers["mandoline-gate-key"]) return;
    const hasVersions = Boolean(this.#entries.entryOf(request)?.versions);
    const mark = this.#entries.markOf(request);
    const { write } = connection;
    /** @param {string} head */
    const addMark = (head) => {
      const allowed = hasVersions ? withoutReservedLines(head) : head;
      return allowed.replace(/^HTTP\/.*\r\n/, (line) => `${line}mandoline-mark: ${mark}\r\n`);
    };
    /** @type {(head: string | Uint8Array, ...rest: unknown[]) => boolean} */
    const writeMarked = (head, ...rest) => {
      connection.write = write;
      const marked =
        typeof head === "string" ? addMark(head) : Buffer.from(addMark(Buffer.from(head).toString("latin1")), "latin1");
      return Reflect.apply(write, connection, [marked, ...rest]);
    };
    connection.write = writeMarked;
  }
}
