// Counters without a store. `POST /KEY/BYTES` answers with the id of the key's state and its count.
// A new state gets BYTES of padding. While the file `bad-release` exists, a new server answers 500.
import { randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const isBad = existsSync("bad-release");
const states = new Map();
createServer(async (request, response) => {
  const url = new URL(request.url, "http://server");
  if (url.pathname !== "/_keys") {
    // Behind the week's ring, the server calls `/_unload` before it stops.
    if (isBad && url.pathname !== "/_unload") return response.writeHead(500).end();
    if (request.method !== "POST") return response.writeHead(404).end();
    const [, key, bytes] = url.pathname.split("/");
    if (!states.has(key)) states.set(key, { id: randomUUID(), count: 0, padding: "x".repeat(Number(bytes) || 0) });
    const state = states.get(key);
    response.setHeader("since", request.headers["mandoline-since"] ?? "");
    return response.end(`${state.id} ${++state.count}`);
  }
  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = url.searchParams.get("key");
  if (request.method === "GET" && states.has(key)) {
    return response.end(JSON.stringify(states.get(key)));
  } else if (request.method === "PUT") {
    states.set(key, await json(request));
  } else if (request.method === "POST") {
    for (const key of (await json(request)).keys) states.delete(key);
  }
  response.writeHead(204).end();
}).listen(process.env.PORT, process.env.HOST);
