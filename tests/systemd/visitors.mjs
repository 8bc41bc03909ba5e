// Counts visits of 200 keys through a load balancer, until SIGTERM: `visitors.mjs URL FILE`.
// Exits with 1 if a request has failed, or a count was wrong. FILE keeps the counts for the next run.
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

const [url, file] = process.argv.slice(2);
const CLIENTS = 4;
/** @type {number[]} */
const counts = existsSync(file) ? JSON.parse(readFileSync(file, "utf8")) : Array(200).fill(0);
const totals = { right: 0, wrong: 0, failed: 0 };
let isOver = false;
process.on("SIGTERM", () => {
  isOver = true;
});
console.log("began");

/** @param {number} key */
async function visit(key) {
  // Nobody may repeat a POST that a server has seen.
  const response = await fetch(`${url}/private-text-${key}`, { method: "POST" });
  const text = await response.text();
  const count = Number(text.split(" ").at(-1));
  const verdict = !response.ok ? "failed" : count === counts[key] + 1 ? "right" : "wrong";
  if (verdict !== "right") console.log(new Date(), `key ${key} at ${counts[key]}: ${response.status} ${text.trim()}`);
  if (response.ok) counts[key] = count;
  totals[verdict] += 1;
}

/** @param {number} client */
async function visitInRounds(client) {
  // The last round begins after the signal, so it sees all that a step has lost.
  let isLast = false;
  while (!isLast) {
    isLast = isOver;
    for (let key = client; key < counts.length; key += CLIENTS) await Promise.all([visit(key), setTimeout(40)]);
  }
}

await Promise.all(Array.from({ length: CLIENTS }, (_, client) => visitInRounds(client)));
writeFileSync(file, JSON.stringify(counts));
console.log(totals);
process.exitCode = totals.wrong + totals.failed > 0 ? 1 : 0;
