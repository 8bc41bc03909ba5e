// Counters without a store. `POST /KEY/BYTES` answers with the id of the key's state and its count.
// A new state gets BYTES of padding. While the file `bad-release` exists, a new server answers 500.
import { randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { json, text } from "node:stream/consumers";

const isBad = existsSync("bad-release");
/** Each key has the `mark` of its PUT, and a `state` from its first write on. */
const entries = new Map();
createServer(async (request, response) => {
  const url = new URL(request.url, "http://server");
  if (url.pathname !== "/_keys") {
    // Behind the week's ring, the server calls `/_unload` before it stops.
    if (isBad && url.pathname !== "/_unload") return response.writeHead(500).end();
    if (request.method !== "POST") return response.writeHead(404).end();
    const [, key, bytes] = url.pathname.split("/");
    const entry = entries.get(key) ?? {};
    entries.set(key, entry);
    entry.state ??= { id: randomUUID(), count: 0, padding: "x".repeat(Number(bytes) || 0) };
    response.setHeader("mandoline-mark", entry.mark ?? "none");
    response.setHeader("since", request.headers["mandoline-since"] ?? "");
    return response.end(`${entry.state.id} ${++entry.state.count}`);
  }
  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = url.searchParams.get("key");
  if (request.method === "POST") {
    for (const key of (await json(request)).keys) entries.delete(key);
    return response.writeHead(204).end();
  }
  if (request.method === "PUT") {
    const body = await text(request);
    entries.set(key, { mark: request.headers["mandoline-mark"], state: body ? JSON.parse(body) : undefined });
  }
  const { mark, state } = entries.get(key) ?? {};
  if (mark) response.setHeader("mandoline-mark", mark);
  if (request.method === "GET" && state) return response.end(JSON.stringify(state));
  response.writeHead(204).end();
}).listen(process.env.PORT, process.env.HOST);
