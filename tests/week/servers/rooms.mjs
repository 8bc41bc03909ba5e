// A Socket.IO server whose rooms keep their messages in memory. Only the hook stores them.

import { randomUUID } from "node:crypto";
import { readFileSync, renameSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "socket.io";

const STORE = process.env.STORE ?? "store";

/** @type {Map<string, string[]>} */
const rooms = new Map();

const http = createServer(async (request, response) => {
  const { pathname, searchParams } = new URL(request.url ?? "", "http://server");
  try {
    if (pathname === "/_unload") {
      if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
      unload(/** @type {{reason: string, keys: string[]}} */ (await json(request)));
      response.end();
    } else {
      response.end(JSON.stringify(await load(String(searchParams.get("room")))));
    }
  } catch (error) {
    response.writeHead(503).end(String(error));
  }
});

new Server(http).on("connection", (socket) => {
  socket.on("say", async (message, acknowledge) => {
    (await load(String(socket.handshake.query.room))).push(message);
    acknowledge();
  });
});
http.listen(Number(process.env.PORT), process.env.HOST);

/**
 * Returns the messages of a room. While the store is away, it waits as a database's client would.
 * @param {string} room
 */
async function load(room) {
  for (;;) {
    const messages = rooms.get(room);
    if (messages) return messages;
    try {
      rooms.set(room, JSON.parse(readFileSync(join(STORE, room), "utf8")));
    } catch (error) {
      if (/** @type {NodeJS.ErrnoException} */ (error).code === "ENOENT") rooms.set(room, []);
      else await sleep(200);
    }
  }
}

/** @param {{reason: string, keys: string[]}} call */
function unload({ reason, keys }) {
  for (const room of keys.filter((key) => rooms.has(key))) {
    if (reason !== "lost") {
      const draft = join(STORE, randomUUID());
      writeFileSync(draft, JSON.stringify(rooms.get(room)));
      renameSync(draft, join(STORE, room));
    }
    rooms.delete(room);
  }
}
