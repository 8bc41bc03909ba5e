// The player of a room over a WebSocket. The server acknowledges a move by sending it back.
//
// Each room has one player, who never leaves. If the connection closes, the player returns under the
// same name, and repeats no move. So the room survives only if its close handler has had no effect.

import { once } from "node:events";
import WebSocket from "ws";

/** @import { Client } from "../client.mjs" */

/** @type {Map<Client, WebSocket>} */
const sockets = new Map();

/** Plays until the connection closes. @param {Client} client */
export async function play(client) {
  const beganAt = performance.now();
  const socket = new WebSocket(`ws://${client.address}/${client.key}?player=ann`);
  sockets.set(client, socket);
  // After an error the socket closes, which ends the visit.
  socket.on("error", () => {});
  socket.on("message", (move) => client.acknowledged(String(move)));
  try {
    await once(socket, "open");
  } catch (error) {
    client.failed(beganAt, `no WebSocket: ${error}`);
    return;
  }

  while (socket.readyState === WebSocket.OPEN) {
    socket.send(client.nextWrite());
    await client.pause();
  }
  client.reconnected();
}

/**
 * Reads without a seat in the room, because a second player would keep the room from being deleted.
 * @param {Client} client
 */
export async function readMoves({ address, key }) {
  const response = await fetch(`http://${address}/${key}`);
  if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
  return /** @type {string[]} */ (await response.json());
}

/** Closes the player's connection, so the server deletes the room. @param {Client} client */
export async function leave(client) {
  const socket = sockets.get(client);
  if (socket?.readyState !== WebSocket.OPEN) throw new Error(`the player of ${client.key} is not connected`);
  socket.close();
  await once(socket, "close");
}
