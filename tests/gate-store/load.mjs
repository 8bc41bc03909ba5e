// Sends requests to a server of the benchmark: `node load.mjs LOAD`, where LOAD is JSON. Python would be too slow.
// It prints the numbers of requests and of writes, their median latency, and the CPU time of all other processes.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { Agent, request } from "node:http";
import { text } from "node:stream/consumers";

/** @type {{ port: number, prefix: string, bytes: number, keys: number, clients: number, write_every: number,
 *   seconds: number, requests_min: number }} */
const load = JSON.parse(process.argv[2]);
const agent = new Agent({ keepAlive: true });
/** @type {number[]} */
const latencies = [];
let writes = 0;

const cpuBefore = cpuOfOthersMs();
const began = performance.now();
await Promise.all(Array.from({ length: load.clients }, (_, client) => runClient(client)));
const cpu_ms = cpuOfOthersMs() - cpuBefore;
const median_ms = latencies.sort((one, other) => one - other)[latencies.length >> 1];
console.log(JSON.stringify({ requests: latencies.length, writes, median_ms, cpu_ms }));
agent.destroy();

function cpuOfOthersMs() {
  // The hundredths of a second in programs, in those with a low priority, in the kernel, and in interrupts.
  const fields = readFileSync("/proc/stat", "utf8").split(/\s+/);
  const busy = [1, 2, 3, 6, 7].reduce((sum, index) => sum + 10 * Number(fields[index]), 0);
  const { user, system } = process.cpuUsage();
  return busy - (user + system) / 1000;
}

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
