// The server for `measure.mjs`. It sends each message of a WebSocket back, and answers any request.

import { createServer } from "node:http";
import { WebSocketServer } from "ws";

const server = createServer((request, response) => request.resume().on("end", () => response.end("ok")));
new WebSocketServer({ server }).on("connection", (socket) => {
  socket.on("message", (message) => socket.send(message)).on("error", () => {});
});
server.listen({ port: Number(process.env.PORT), host: process.env.HOST, backlog: 4096 });
