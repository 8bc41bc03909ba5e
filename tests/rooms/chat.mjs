// A chat with Socket.IO, which knows nothing of Mandoline. A socket names its room in the query.

import { createServer } from "node:http";
import { Server } from "socket.io";

const http = createServer();
const io = new Server(http);
io.on("connection", (socket) => {
  const { room } = socket.handshake.query;
  socket.join(room);
  socket.on("say", (text) => io.to(room).emit("said", text));
});
http.listen(Number(process.env.PORT), process.env.HOST);
