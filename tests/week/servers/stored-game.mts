// Rooms over WebSockets, at /ROOM?player=NAME, without database code. A player is dropped as soon as
// its connection closes, and the room is deleted with its last player. A GET shows a room's moves.

import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { Keys } from "mandoline-keys";
import { WebSocketServer } from "ws";

const IS_BAD_RELEASE = existsSync("bad-release");

/** Players are names, so a player who reconnects takes the same seat again. */
interface Room {
  players: string[];
  moves: string[];
}

const rooms = new Keys<Room>({
  format: 1,
  load: () => ({ players: [], moves: [] }),
  pack: (room) => JSON.stringify(room),
  unpack: (bytes) => JSON.parse(bytes.toString()),
  isEmpty: (room) => room.players.length === 0,
});

const sockets = new WebSocketServer({ noServer: true });
const server = createServer(async (request, response) => {
  if (rooms.answerGate(request, response)) return;
  if (IS_BAD_RELEASE) response.writeHead(500).end();
  else response.end(JSON.stringify((await rooms.get(request)).moves));
});
server.on("upgrade", async (request, connection, head) => {
  connection.on("error", () => connection.destroy());
  if (IS_BAD_RELEASE) {
    connection.end("HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n");
    return;
  }

  const player = new URL(request.url ?? "", "http://server").searchParams.get("player") ?? "";
  const room = await rooms.get(request);
  sockets.handleUpgrade(request, connection, head, (socket) => {
    if (!room.players.includes(player)) room.players.push(player);
    socket.on("error", () => socket.terminate());
    socket.on("message", (move) => {
      room.moves.push(String(move));
      socket.send(String(move));
    });
    socket.on("close", () => {
      room.players = room.players.filter((it) => it !== player);
      if (room.players.length === 0) rooms.remove(request);
    });
  });
});
server.listen(Number(process.env.PORT), process.env.HOST);
