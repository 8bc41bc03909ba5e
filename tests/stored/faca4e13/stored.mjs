// A server for a store. POST appends the body to the key's state, and GET returns that state.
import { createServer } from "node:http";
import { buffer } from "node:stream/consumers";

const keys = new Map();
createServer(async (request, response) => {
  const body = await buffer(request).catch(() => Buffer.alloc(0));
  const url = new URL(request.url, "http://server");
  const isHook = url.pathname === "/_keys";
  const key = isHook ? url.searchParams.get("key") : decodeURIComponent(request.headers["mandoline-gate-key"]);
  const entry = keys.get(key);
  if (!isHook && request.method === "POST") entry.state = Buffer.concat([entry.state, body]);
  else if (request.method === "PUT") keys.set(key, { state: body, mark: request.headers["mandoline-mark"] });
  else if (request.method === "POST") for (const evicted of JSON.parse(body).keys) keys.delete(evicted);
  if (!entry || (isHook && request.method !== "GET")) return response.writeHead(204).end();
  response.setHeader("mandoline-mark", entry.mark).end(entry.state);
}).listen(process.env.PORT, process.env.HOST);
