// Waits for the tests in Node. Only something that hangs reaches the limit.

import { setTimeout as sleep } from "node:timers/promises";

/** Four times as long as the slowest response in the week. */
const PATIENCE_MS = 120_000;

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
export async function until(what, look, pollEveryMs = 100) {
  let cause;
  for (const end = performance.now() + PATIENCE_MS; performance.now() < end; await sleep(pollEveryMs)) {
    try {
      const found = await waitFor(what, Promise.resolve(look()));
      if (found) return found;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`waited in vain for ${what}`, { cause });
}
