// Counters in memory behind a gate, stored in PostgreSQL with the fence of docs/fencing.md.
// `.ci/run history` runs it under faults. Some answers take longer than that job's lease, and the hook
// often fails or says busy.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";

const LOAD = `INSERT INTO counter VALUES ($1, 0, $2)
ON CONFLICT (key) DO UPDATE SET token = $2 WHERE counter.token <= $2 RETURNING value`;
const STORE = "UPDATE counter SET value = $3 WHERE key = $1 AND token = $2";

// One connection keeps the statements in order. If it breaks, the process ends.
const database = new pg.Client();
await database.connect();

/** @type {Map<string, {queue: Promise<unknown>, token?: string, value: number}>} */
const counters = new Map();

/** Adds to a counter after the requests before it, and returns the sum. */
function add(key, token, amount) {
  const counter = counters.get(key) ?? { queue: Promise.resolve(), value: 0 };
  counters.set(key, counter);
  const query = async (statement, ...more) => {
    counter.token = undefined;
    const { rowCount, rows } = await database.query(statement, [key, token, ...more]);
    if (rowCount === 0) throw new Error("another task owns this counter by now");
    counter.token = token;
    return rows[0];
  };
  const sum = counter.queue.then(async () => {
    if (counter.token !== token) counter.value = Number((await query(LOAD)).value);
    if (amount !== 0) await query(STORE, counter.value + amount);
    counter.value += amount;
    return counter.value;
  });
  counter.queue = sum.catch(() => {});
  return sum;
}

createServer(async (request, response) => {
  try {
    if (request.url === "/_unload") {
      if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
      // Each sum is stored before its answer, so there is nothing left to store.
      const { reason, keys } = await json(request);
      if (reason === "moved" && Math.random() < 0.2) throw new Error("the store is away");
      const busy = keys.filter(() => reason === "moved" && Math.random() < 0.2);
      for (const key of keys) if (!busy.includes(key)) counters.delete(key);
      response.writeHead(busy.length > 0 ? 409 : 200).end(JSON.stringify({ busy }));
      return;
    }
    const [key, token] = [request.url.split("/")[2], request.headers["mandoline-fencing-token"]];
    if (Math.random() < 0.005) await sleep(Math.random() * 5000);
    response.end(`${await add(key, token, request.method === "POST" ? 1 : 0)}\n`);
  } catch (error) {
    response.writeHead(500).end(`${error}\n`);
  }
}).listen(Number(process.env.PORT), process.env.HOST);
