// The application of ../README.md, apart from its framework.

import { once } from "node:events";
import { createServer } from "node:http";
import { connect } from "node:net";
import { Keys } from "mandoline-keys";
import { WebSocketServer } from "ws";

/** @typedef {{ text: string }} Note */
/** @typedef {import("node:http").IncomingMessage} Request */

export const FORGED = { "Mandoline-Version": "999999", "Mandoline-State": "Zm9yZ2Vk", "Mandoline-Alarm": "1" };

let packs = 0;

/** @type {Partial<import("mandoline-keys").Lifecycle<Note>>} */
const alarms = {
  alarmAt: ({ text }) => (text.startsWith("at ") ? Number(text.split(" ")[1]) : undefined),
  async alarm(note, request) {
    const [, , action, port] = note.text.split(" ");
    if (port) await hold(port);
    if (action === "fail") throw new Error("the alarm fails");
    if (action === "remove") keys.remove(request);
    else note.text = "rung";
  },
};

/** @type {Keys<Note>} */
export const keys = new Keys({
  format: 2,
  alsoReads: [0],
  load: () => ({ text: "" }),
  pack({ text }) {
    packs++;
    if (text === "unpackable") throw new Error("the note is unpackable");
    return text;
  },
  unpack(bytes, format) {
    if (bytes.toString() === "unreadable") throw new Error("the note is unreadable");
    return { text: format === 0 ? `${bytes.length} old bytes` : bytes.toString() };
  },
  version: process.env.NO_VERSION ? undefined : ({ text }) => text.length,
  isEmpty: ({ text }) => text === "",
  isBusy: ({ text }) => text === "busy",
  ...(process.env.NO_ALARMS ? {} : alarms),
  ...(process.env.NO_IDS ? {} : { rememberRequests: 10 * 60 * 1000 }),
});

/**
 * Returns the body of the response.
 * @param {Request} request
 * @param {string} action
 * @param {Buffer} body
 * @returns {Promise<string>}
 */
export async function act(request, action, body) {
  if (request.headers.hold) await hold(request.headers.hold.toString());
  switch (action) {
    case "packs":
      return String(packs);
    case "get":
      return (await keys.get(request)).text;
    case "set":
      if (!keys.remove(request)) throw new Error("the key has left");
      (await keys.get(request)).text = body.toString();
      return "";
    case "edit":
      (await keys.get(request)).text = body.toString();
      return "";
    case "remove":
      if (!keys.remove(request)) throw new Error("the key has left");
      return "";
    default:
      return JSON.stringify(await keys.once(request, body, (note) => change(request, action, note, body.toString())));
  }
}

/**
 * @param {Request} request
 * @param {string} action
 * @param {Note} note
 * @param {string} text
 */
function change(request, action, note, text) {
  if (action === "echo") return text;
  if (action === "take") keys.remove(request);
  else if (note.text === "locked") throw new Error("the note is locked");
  else note.text += text;
  return { text: note.text };
}

/** @param {string} port */
async function hold(port) {
  await once(connect(Number(port), "127.0.0.1").resume(), "close");
}

/** @param {import("node:http").RequestListener} listener */
export function serve(listener) {
  // With the default limit, an id of a megabyte would not reach the package.
  const server = createServer({ maxHeaderSize: 4 << 20 }, listener);
  new WebSocketServer({ server, path: "/socket" }).on("connection", (socket) => socket.close());
  server.listen(Number(process.env.PORT), "127.0.0.1");
}
