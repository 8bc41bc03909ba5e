// The bytes of a key's state: its request ids if it has any, and then its object if it has one.
//
//   requests 1
//   [["ID","DIGEST",FORGET_AT,RESULT],...]
//   format NUMBER
//   THE BYTES FROM `pack`

import { RequestLog } from "./requests.js";

/** @import { Lifecycle } from "./lifecycle.js" */

/**
 * @template T
 * @typedef {{ requests: RequestLog, object?: T }} State
 */

const REQUESTS_FORMAT = 1;

/** Another version of the server, or of this package, has written the state. */
export class UnknownFormatError extends Error {}

/**
 * @template T
 * @param {Lifecycle<T>} lifecycle
 * @param {State<T>} state
 */
export function packState(lifecycle, { requests, object }) {
  const parts = [];
  if (!requests.isEmpty()) parts.push(`requests ${REQUESTS_FORMAT}\n${requests.serialise()}\n`);
  if (object) parts.push(`format ${lifecycle.format}\n`, lifecycle.pack(object));
  return Buffer.concat(parts.map((part) => (typeof part === "string" ? Buffer.from(part) : part)));
}

/**
 * @template T
 * @param {Lifecycle<T>} lifecycle
 * @param {Buffer} bytes
 * @returns {State<T>}
 */
export function unpackState(lifecycle, bytes) {
  const [format, rest] = splitHeading("requests", bytes);
  if (format === undefined) return { requests: new RequestLog(), object: unpackObject(lifecycle, bytes) };
  if (format !== REQUESTS_FORMAT) throw new UnknownFormatError(`format ${format} of request ids`);

  const end = rest.indexOf("\n");
  if (end < 0) throw new Error("the state's list of request ids has no end");
  const requests = RequestLog.parse(rest.toString("utf8", 0, end));
  const objectBytes = rest.subarray(end + 1);
  return { requests, object: objectBytes.length > 0 ? unpackObject(lifecycle, objectBytes) : undefined };
}

/**
 * @template T
 * @param {Lifecycle<T>} lifecycle
 * @param {Buffer} bytes
 */
function unpackObject(lifecycle, bytes) {
  const [format = 0, rest] = splitHeading("format", bytes);
  if (format !== lifecycle.format && !lifecycle.alsoReads?.includes(format)) {
    throw new UnknownFormatError(`format ${format}`);
  }
  return lifecycle.unpack(rest, format);
}

/**
 * Splits off a first line such as `format 2`, if the bytes have one with this word.
 * @param {string} word
 * @param {Buffer} bytes
 * @returns {[number | undefined, Buffer]}
 */
function splitHeading(word, bytes) {
  const heading = /^([a-z]+) (\d{1,9})\n/.exec(bytes.toString("latin1", 0, 20));
  return heading?.[1] === word ? [Number(heading[2]), bytes.subarray(heading[0].length)] : [undefined, bytes];
}
