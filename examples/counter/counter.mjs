// A counter for each key, behind a gate with `--key path:0 --hook /_keys --store`.
// POST /KEY counts, GET /KEY reads, and DELETE /KEY deletes.

import { createServer } from "node:http";
import { text } from "node:stream/consumers";

/** @import { IncomingMessage, ServerResponse } from "node:http" */

/**
 * The gate sends a mark with each key's state, and accepts only state and responses that come back with that
 * mark. Both are in one object, so a server that loses a count cannot pass a fresh one off as the old one.
 * @type {Map<string, {count: number, mark?: string}>}
 */
const counters = new Map();

/** @param {IncomingMessage} request @param {ServerResponse} response */
function answerCaller(request, response) {
  const key = decodeURIComponent(String(request.headers["mandoline-gate-key"] ?? ""));
  if (!key) return response.writeHead(400).end("the gate has sent no key\n");
  const counter = counters.get(key) ?? { count: 0 };
  counters.set(key, counter);
  // Without a mark the gate would let a read pass, so a count that it has not loaded gets a wrong one.
  response.setHeader("mandoline-mark", counter.mark ?? "none");
  // Change the state first. The gate holds the response until it has saved the state.
  if (request.method === "POST") counter.count++;
  if (request.method === "DELETE") counter.count = 0;
  response.end(`${counter.count}\n`);
}

/** @param {IncomingMessage} request @param {ServerResponse} response */
async function answerGate(request, response) {
  // Only the gate can send this header.
  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = new URL(request.url ?? "", "http://server").searchParams.get("key") ?? "";
  try {
    if (request.method === "GET") {
      const counter = counters.get(key);
      if (counter?.mark) response.setHeader("mandoline-mark", counter.mark);
      // A key without state gets 204 here, and has an empty body in a PUT.
      if (counter?.count) return response.end(String(counter.count));
    } else if (request.method === "PUT") {
      const count = Number(await text(request));
      if (!Number.isSafeInteger(count)) return response.writeHead(422).end();
      const mark = request.headers["mandoline-mark"]?.toString();
      counters.set(key, { count, mark });
      if (mark) response.setHeader("mandoline-mark", mark);
    } else {
      for (const key of JSON.parse(await text(request)).keys) counters.delete(key);
    }
    response.writeHead(204).end();
  } catch (error) {
    console.error(`${request.method} ${request.url} failed:`, error);
    response.writeHead(500).end();
  }
}

createServer((request, response) => {
  const answer = request.url?.split("?")[0] === "/_keys" ? answerGate : answerCaller;
  answer(request, response);
}).listen(Number(process.env.PORT), process.env.HOST);
