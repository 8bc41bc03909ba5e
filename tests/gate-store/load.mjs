// Sends requests to a server of the benchmark: `node load.mjs LOAD`, where LOAD is JSON. Python would be too slow.
// It prints the numbers of requests and of writes, the time that they took, and their median latency.
import assert from "node:assert/strict";
import { Agent, request } from "node:http";
import { text } from "node:stream/consumers";

/** @type {{ port: number, prefix: string, bytes: number, keys: number, clients: number, write_every: number,
 *   seconds: number, requests_min: number }} */
const load = JSON.parse(process.argv[2]);
const agent = new Agent({ keepAlive: true });
/** @type {number[]} */
const latencies = [];
let writes = 0;

const began = performance.now();
await Promise.all(Array.from({ length: load.clients }, (_, client) => runClient(client)));
const seconds = (performance.now() - began) / 1000;
const median_ms = latencies.sort((one, other) => one - other)[latencies.length >> 1];
console.log(JSON.stringify({ requests: latencies.length, writes, seconds, median_ms }));
agent.destroy();

/** @param {number} client */
async function runClient(client) {
  for (let count = 0; count < load.requests_min || performance.now() - began < load.seconds * 1000; count++) {
    const isWrite = (count + client) % load.write_every === 0;
    // Both factors are prime, so each client visits all keys, out of step.
    const path = `/${load.prefix}${(count * 7 + client * 31) % load.keys}?bytes=${load.bytes}`;
    const sent = performance.now();
    await ask(isWrite ? "POST" : "GET", path);
    latencies.push(performance.now() - sent);
    if (isWrite) writes++;
  }
}

/** @param {string} method @param {string} path */
async function ask(method, path) {
  /** @type {import("node:http").IncomingMessage} */
  const response = await new Promise((resolve, reject) => {
    request({ host: "127.0.0.1", port: load.port, method, path, agent }, resolve).on("error", reject).end();
  });
  const body = await text(response);
  assert(response.statusCode === 200 && Number(body) > 0, `${method} ${path}: ${response.statusCode} ${body}`);
}
