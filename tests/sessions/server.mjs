// A web application that knows nothing of Mandoline: it counts each session's requests in memory.
// Its version is in the file `version`. It fails as the version `bad`, or once the file `broken-PID` exists.

import { randomUUID } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { WebSocketServer } from "ws";

const version = readFileSync("version", "utf8");
const counts = new Map();

const server = createServer((request, response) => {
  if (version === "bad" || existsSync(`broken-${process.pid}`)) return response.writeHead(500).end();
  if (request.url === "/robots.txt") return response.end();
  const id = /sid=([\w-]+)/.exec(request.headers.cookie)?.[1] ?? randomUUID();
  counts.set(id, (counts.get(id) ?? 0) + 1);
  response.setHeader("set-cookie", `sid=${id}`);
  response.end(JSON.stringify({ count: counts.get(id), server: process.pid, version }));
});
new WebSocketServer({ server }).on("connection", (socket) => socket.on("message", () => socket.send(version)));
server.listen(process.env.PORT, process.env.HOST);
