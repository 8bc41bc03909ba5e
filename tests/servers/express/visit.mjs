// Counts in the key `ann` by each way in turn, and prints the counts: `node visit.mjs PORT WAY..`.
import assert from "node:assert/strict";
import { once } from "node:events";
import { io } from "socket.io-client";
import WebSocket from "ws";

const [port, ...ways] = process.argv.slice(2);
const origin = `http://127.0.0.1:${port}`;

const WAYS = {
  http: countByHttp,
  ws: countByWebSocket,
  polling: () => countBySocketIo("polling"),
  websocket: () => countBySocketIo("websocket"),
  upgrade: () => countBySocketIo("polling", "websocket"),
};
for (const way of ways) console.log(await WAYS[way]());

/** Also asks for responses whose handlers do not use the key. */
async function countByHttp() {
  await call("GET", "/static/package.json", 200);
  await call("POST", "/form", 303);
  await call("POST", "/missing", 404);
  return call("POST", "/count", 200);
}

async function call(method, path, status) {
  const response = await fetch(`${origin}${path}?room=ann`, { method, redirect: "manual" });
  const text = await response.text();
  assert.deepEqual([response.status, response.headers.get("mandoline-mark")], [status, null], `${path}: ${text}`);
  return text;
}

async function countByWebSocket() {
  const socket = new WebSocket(`${origin}/socket?room=ann`);
  const [count] = await once(socket, "message");
  socket.close();
  return String(count);
}

async function countBySocketIo(...transports) {
  const socket = io(origin, { query: { room: "ann" }, transports, forceNew: true, reconnection: false });
  socket.io.on("error", assert.ifError);
  socket.io.engine.on("upgradeError", assert.ifError);
  if (transports.length > 1) await once(socket.io.engine, "upgrade");
  const count = await socket.emitWithAck("count");
  socket.close();
  return count;
}
