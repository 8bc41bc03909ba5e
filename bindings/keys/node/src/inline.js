// Puts the headers that describe a key's state into a response, and keeps the application from setting them.

/** @import { ServerResponse } from "node:http" */

/**
 * `writeHead` only stores the head as text, and `_send` passes that text on with the first part of the body. Node has
 * no public way to add to a stored head. If these internals change, responses get no version, which costs only a GET.
 * @typedef {{ _header?: unknown, _headerSent?: boolean, _send?: (...values: unknown[]) => boolean }} Internals
 */

const RESERVED_NAME = /^mandoline-(?:version|state|alarm)$/i;
const RESERVED_LINES = /\r\nmandoline-(?:version|state|alarm):[^\r]*/gi;

/**
 * The gate would save such a header as the key's state, and a handler may relay the headers of another service.
 * `writeHead`, `setHeaders` and `appendHeader` also call `setHeader`, once a response has a header such as the mark.
 * @param {ServerResponse} response
 */
export function ignoreReservedHeaders(response) {
  const { setHeader } = response;
  response.setHeader = (name, value) => (RESERVED_NAME.test(name) ? response : setHeader.call(response, name, value));
}

/** @param {string} text A head, and perhaps the start of a body. */
export function withoutReservedLines(text) {
  return text.replace(/^.*?(?:\r\n\r\n|$)/s, (head) => head.replace(RESERVED_LINES, ""));
}

/**
 * Adds lines to the head if `end` sends it. A head that leaves earlier is a stream's, which may show later changes.
 * @param {ServerResponse & Internals} response
 * @param {() => string} headerLines
 */
export function addLinesAtEnd(response, headerLines) {
  const { end, _send: send } = response;
  if (!send) return;
  let isEnding = false;
  response.end = (/** @type {unknown[]} */ ...values) => {
    isEnding = true;
    try {
      return Reflect.apply(end, response, values);
    } finally {
      isEnding = false;
    }
  };
  response._send = (...values) => {
    if (isEnding && response._headerSent === false && typeof response._header === "string") {
      response._header = `${response._header.slice(0, -2)}${headerLines()}\r\n`;
    }
    return send.apply(response, values);
  };
}
