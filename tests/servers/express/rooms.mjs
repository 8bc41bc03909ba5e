// Express, `ws` and Socket.IO on one server, with mandoline-keys. No route here deals with marks.
import express from "express";
import { Keys } from "mandoline-keys";
import { Server } from "socket.io";
import { WebSocketServer } from "ws";

const counters = new Keys({
  format: 1,
  load: () => ({ count: 0 }),
  pack: (counter) => JSON.stringify(counter),
  unpack: (bytes) => JSON.parse(bytes.toString()),
});
const increment = async (request) => String(++(await counters.get(request)).count);

const app = express();
app.use((request, response, next) => counters.answerGate(request, response) || next());
app.use("/static", express.static("."));
app.post("/count", async (request, response) => response.send(await increment(request)));
app.post("/form", (_, response) => response.redirect(303, "/static/package.json"));
const server = app.listen(process.env.PORT, process.env.HOST);

new Server(server).on("connection", (socket) => {
  socket.on("count", async (acknowledge) => acknowledge(await increment(socket.request)));
});

const sockets = new WebSocketServer({ noServer: true });
server.on("upgrade", (request, connection, head) => {
  if (!request.url.startsWith("/socket?")) return;
  sockets.handleUpgrade(request, connection, head, async (socket) => socket.send(await increment(request)));
});
