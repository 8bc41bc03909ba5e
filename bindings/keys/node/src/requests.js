// The ids of a key's recent requests, and their results.

import { createHash } from "node:crypto";

/**
 * A router of Express shortens `url`, and keeps the whole one as `originalUrl`.
 * @typedef {Pick<import("node:http").IncomingMessage, "headers" | "method" | "url"> & { originalUrl?: string }} HttpRequest
 * @typedef {{ id: string, digest: string }} Identity
 * @typedef {{ digest: string, forgetAt: number, resultJson: string }} Outcome
 */

/** Each save of a key writes all its ids and results, so these limits bound the cost of a save. */
const IDS_MAX = 10_000;
const RESULTS_MAX_BYTES = 1024 * 1024;

/** `once` has refused a request, and has changed nothing. Respond with `status`, as Express does by itself. */
export class RequestError extends Error {
  name = "RequestError";

  /**
   * @param {400 | 422 | 429} status
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    /** @readonly */
    this.status = status;
  }
}

/**
 * Returns nothing for a request without an id.
 * @param {HttpRequest} request
 * @param {string | Uint8Array} body
 * @returns {Identity | undefined}
 */
export function identify({ headers, method, url, originalUrl }, body) {
  const id = headers["idempotency-key"]?.toString();
  if (id === undefined) return undefined;
  if (!/^[!-~]{1,255}$/.test(id)) {
    throw new RequestError(400, "the Idempotency-Key must have 1 to 255 visible ASCII characters: use a UUID");
  }

  // A subject stays the same if the caller's token is renewed between two attempts.
  const caller =
    headers["mandoline-subject"] === undefined
      ? ["", "", headers.authorization, headers.cookie]
      : [headers["mandoline-auth"], headers["mandoline-subject"], "", ""];
  // Node decodes the head of a request as Latin-1.
  const head = [...caller, method, originalUrl ?? url].map((text) => Buffer.from(String(text ?? ""), "latin1"));
  const hash = createHash("sha256");
  for (const part of [...head, typeof body === "string" ? Buffer.from(body) : body]) {
    const length = Buffer.alloc(8);
    length.writeBigUInt64BE(BigInt(part.length));
    hash.update(length).update(part);
  }
  return { id, digest: hash.digest("hex").slice(0, 32) };
}

export class RequestLog {
  /** @type {Map<string, Outcome>} */
  #outcomes = new Map();
  #resultsBytes = 0;
  /** Counts the changes since the log was loaded. */
  revision = 0;

  /** @param {string} line as `serialise` returns it */
  static parse(line) {
    const log = new RequestLog();
    const rows = JSON.parse(line);
    if (!Array.isArray(rows) || !rows.every(isRow)) throw new Error("the state's list of request ids is damaged");
    for (const [id, digest, forgetAt, result] of rows) log.record({ id, digest }, forgetAt, JSON.stringify(result));
    log.revision = 0;
    return log;
  }

  serialise() {
    const rows = [...this.#outcomes].map(
      ([id, { digest, forgetAt, resultJson }]) => `[${JSON.stringify(id)},"${digest}",${forgetAt},${resultJson}]`,
    );
    return `[${rows.join(",")}]`;
  }

  isEmpty() {
    return this.#outcomes.size === 0;
  }

  /** Returns when all ids are outdated. */
  lastForgetAt() {
    return this.isEmpty() ? undefined : Math.max(...[...this.#outcomes.values()].map(({ forgetAt }) => forgetAt));
  }

  /**
   * Returns the result of a repeated request as JSON, or nothing for a new request that may be recorded.
   * @param {Identity} identity
   */
  admit({ id, digest }) {
    const known = this.#outcomes.get(id);
    if (known && known.digest !== digest) {
      throw new RequestError(422, "this Idempotency-Key was used for another request: give each request its own id");
    }
    if (!known && (this.#outcomes.size >= IDS_MAX || this.#resultsBytes >= RESULTS_MAX_BYTES)) {
      throw new RequestError(429, "this key remembers too many recent requests: try again later");
    }
    return known?.resultJson;
  }

  /**
   * @param {Identity} identity
   * @param {number} forgetAt
   * @param {string} resultJson
   */
  record({ id, digest }, forgetAt, resultJson) {
    this.#outcomes.set(id, { digest, forgetAt, resultJson });
    this.#resultsBytes += Buffer.byteLength(resultJson);
    this.revision++;
  }

  /** @param {number} now */
  prune(now) {
    for (const [id, { forgetAt, resultJson }] of this.#outcomes) {
      if (forgetAt > now) continue;
      this.#outcomes.delete(id);
      this.#resultsBytes -= Buffer.byteLength(resultJson);
      this.revision++;
    }
  }
}

/** @param {unknown} row */
function isRow(row) {
  if (!Array.isArray(row) || row.length !== 4) return false;
  const [id, digest, forgetAt] = row;
  return typeof id === "string" && /^[0-9a-f]{32}$/.test(digest) && Number.isSafeInteger(forgetAt);
}
