// Waits for events. Only something that hangs reaches the limit.

import { once } from "node:events";
import { connect } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

/** Four times the longest answer. */
const PATIENCE_MS = 120_000;
/** A look may start a process, so faster ones would cost much CPU time. */
const LOOK_EVERY_MS = 500;

/**
 * Waits for a promise, and names it if it hangs.
 * @template T
 * @param {string} what
 * @param {Promise<T>} promise
 * @returns {Promise<T>}
 */
export function waitFor(what, promise) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error(`waited in vain for ${what}`)), PATIENCE_MS);
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}

/**
 * Calls `look` until it returns something true, without an error.
 * @template T
 * @param {string} what
 * @param {() => T | Promise<T>} look
 * @returns {Promise<T>}
 */
export async function until(what, look) {
  let cause;
  for (const end = performance.now() + PATIENCE_MS; performance.now() < end; await sleep(LOOK_EVERY_MS)) {
    try {
      const found = await waitFor(what, Promise.resolve(look()));
      if (found) return found;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`waited in vain for ${what}`, { cause });
}

/** @param {number} port */
export function untilListens(port) {
  return until(`port ${port}`, async () => {
    const socket = connect(port, "127.0.0.1");
    await once(socket, "connect");
    return socket.destroy();
  });
}
