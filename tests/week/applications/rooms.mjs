// Rooms in Socket.IO, with clients that only poll. The server acknowledges each message.

import { fileURLToPath } from "node:url";
import { io } from "socket.io-client";

/** After a move, the next server answers this to a session that it does not know. */
const UNKNOWN_SESSION = 400;

/** @type {import("../types.js").Application} */
export const rooms = {
  name: "rooms",
  port: 8300,
  key: { mandoline: "query:room", nginx: "$arg_room" },
  command: () => ["node", fileURLToPath(new URL("../servers/rooms.mjs", import.meta.url))],

  async visit(client) {
    let beganAt = performance.now();
    const options = { query: { room: client.key }, transports: ["polling"], forceNew: true, reconnection: false };
    const socket = io(`http://${client.address}`, options);
    socket.io.on("error", (/** @type {Error & {description?: unknown}} */ { message, description }) => {
      if (description !== UNKNOWN_SESSION) client.failed(beganAt, `${message}: ${description}`);
    });
    await new Promise((resolve) => socket.once("connect", () => resolve(true)).once("connect_error", resolve));
    const hasConnected = socket.connected;
    while (socket.connected) {
      const message = client.nextWrite();
      beganAt = performance.now();
      // The promise is rejected if the session ends first.
      await socket.emitWithAck("say", message).then(
        () => client.acknowledged(message),
        () => {},
      );
      await client.pause();
    }
    socket.close();
    if (hasConnected) client.reconnected();
  },

  async read({ address, key }) {
    const response = await fetch(`http://${address}/messages?room=${key}`);
    if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
    return /** @type {string[]} */ (await response.json());
  },
};
