// Asks for each item of items.json once a second. The proxy finds the item's worker.
// Run only one, because workers rely on the order of its requests. It keeps no state, so it can restart anywhere.

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const ASK_EVERY_MS = 1000;

/** The cost of each item, from 1 to 1000000. @type {Record<string, number>} */
const items = JSON.parse(readFileSync("items.json", "utf8"));
await Promise.all(Object.entries(items).map(([name, cost]) => keepAsking(name, cost)));

/**
 * @param {string} name
 * @param {number} cost
 */
async function keepAsking(name, cost) {
  const url = `http://127.0.0.1:8080/${encodeURIComponent(name)}?cost=${cost}`;
  for (;;) {
    const pause = sleep(ASK_EVERY_MS);
    try {
      const response = await fetch(url, { method: "PUT", signal: AbortSignal.timeout(2 * ASK_EVERY_MS) });
      const text = await response.text();
      if (!response.ok) throw new Error(`${response.status} ${text.trim()}`);
    } catch (error) {
      console.error(`no worker has ${name} at the moment: ${error}`);
    }
    await pause;
  }
}
