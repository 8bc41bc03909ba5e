// A player in a terminal: `npx tsx play.ts ROOM NAME`. Type the number of a cell.

import { createInterface } from "node:readline";
import WebSocket from "ws";

const RECONNECT_AFTER_MS = 200;

const [room, player] = process.argv.slice(2).map(encodeURIComponent);
if (!player) {
  console.error("usage: npx tsx play.ts ROOM NAME");
  process.exit(2);
}

let socket = connect();
createInterface({ input: process.stdin })
  .on("line", (cell) => (socket.readyState === socket.OPEN ? socket.send(cell.trim()) : console.log("not connected")))
  .on("close", () => process.exit());

/** The gate closes the socket when the room moves. The next server sends the whole board. */
function connect(): WebSocket {
  return new WebSocket(`ws://127.0.0.1:8080/${room}?player=${player}`)
    .on("message", (board) => console.log(String(board)))
    .on("error", (error) => console.error(error.message))
    .on("close", () => {
      setTimeout(
        () => {
          socket = connect();
        },
        RECONNECT_AFTER_MS * (1 + Math.random()),
      );
    });
}
