// The example stored_counter, which links the library and gives its `Keyed<T>` a store.

import { join } from "node:path";

/** @import { Client } from "../client.mjs" */

/** An older state would count up to the same numbers again. @type {Map<Client, number>} */
const latestCounts = new Map();

/**
 * @param {string} examples the folder with the built examples
 * @returns {import("../types.js").Application}
 */
export function storedCounter(examples) {
  return {
    name: "stored-counter",
    port: 9000,
    key: { mandoline: "path:0" },
    isStored: true,
    isLinked: true,
    command: () => [join(examples, "stored_counter")],
    visit: increment,
    read: async (client) => Array.from({ length: await call(client, "GET") }, (_, index) => String(index + 1)),
  };
}

/** @param {Client} client */
async function increment(client) {
  const beganAt = performance.now();
  try {
    const [count, latest] = [await call(client, "POST"), latestCounts.get(client) ?? 0];
    if (count <= latest) client.wentBack(`${count} came after ${latest}`);
    latestCounts.set(client, count);
    client.acknowledged(String(count));
  } catch (error) {
    client.failed(beganAt, String(/** @type {Error} */ (error).cause ?? error));
  }
}

/**
 * @param {Client} client
 * @param {string} method
 */
async function call({ address, key }, method) {
  const response = await fetch(`http://${address}/${key}`, { method });
  if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
  return Number(await response.text());
}
