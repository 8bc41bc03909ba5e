// The counters of tests/carry, in Node and Python by turns. They have no store, so their gates carry them.

import { fileURLToPath } from "node:url";

/** @import { Client } from "../client.mjs" */

const SERVERS = fileURLToPath(new URL("../../carry", import.meta.url));

/** An older state would count up to the same numbers again. @type {Set<string>} */
const answers = new Set();

/** @type {import("../types.js").Application} */
export const counters = {
  name: "counters",
  port: 8400,
  key: { mandoline: "path:0", nginx: "$first_segment" },
  isOnlyInMemory: true,
  hasBadRelease: true,
  command: (port) => (port % 2 ? ["node", `${SERVERS}/counter.mjs`] : ["python3", `${SERVERS}/counter.py`]),

  async visit(client) {
    const beganAt = performance.now();
    try {
      client.acknowledged(await increment(client));
    } catch (error) {
      client.failed(beganAt, String(/** @type {Error} */ (error).cause ?? error));
    }
  },

  async read(client) {
    const [state, count] = (await increment(client)).split(" ");
    return Array.from({ length: Number(count) }, (_, before) => `${state} ${before}`);
  },
};

/**
 * Returns the id of the key's state, and its count.
 * @param {Client} client
 */
async function increment(client) {
  const response = await fetch(`http://${client.address}/${client.key}/0`, { method: "POST" });
  if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
  const answer = await response.text();
  if (answers.has(answer)) client.wentBack(`${answer} came twice`);
  answers.add(answer);
  return answer;
}
