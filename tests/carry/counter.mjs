// Counters without a store. `POST /KEY/BYTES` answers with the id of the key's state and its count.
// A new state gets BYTES of padding.
import { randomUUID } from "node:crypto";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const states = new Map();
createServer(async (request, response) => {
  const url = new URL(request.url, "http://server");
  if (url.pathname !== "/_keys") {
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
