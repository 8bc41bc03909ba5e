// A Socket.IO server whose rooms keep their messages in memory. It has no database code.

import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { Keys } from "mandoline-keys";
import { Server } from "socket.io";

const IS_BAD_RELEASE = existsSync("bad-release");

const rooms = new Keys<string[]>({
  format: 1,
  load: () => [],
  pack: (messages) => JSON.stringify(messages),
  unpack: (bytes) => JSON.parse(bytes.toString()),
  isEmpty: (messages) => messages.length === 0,
});

const http = createServer(async (request, response) => {
  if (rooms.answerGate(request, response)) return;
  if (IS_BAD_RELEASE) response.writeHead(500).end();
  else response.end(JSON.stringify(await rooms.get(request)));
});

const sockets = new Server();
sockets.on("connection", (socket) => {
  socket.on("say", async (message, acknowledge) => {
    try {
      (await rooms.get(socket.request)).push(message);
      acknowledge();
    } catch {
      // The room has left and returned since this session began, so the client needs a new session.
      socket.disconnect(true);
    }
  });
});
if (!IS_BAD_RELEASE) sockets.attach(http);
http.listen(Number(process.env.PORT), process.env.HOST);
