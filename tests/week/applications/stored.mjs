// The gated applications with Mandoline's store. Their servers use the packages mandoline-keys.

import { fileURLToPath } from "node:url";
import { chat, converse } from "./chat.mjs";
import { leave, play, readMoves } from "./game.mjs";
import { rooms } from "./rooms.mjs";

/** Twice the lease. Each move waits for these answers, so longer ones would only prolong the week. */
const LONG_ANSWER_SECONDS = 10;
const SERVERS = fileURLToPath(new URL("../servers", import.meta.url));

/** @type {import("../types.js").Application[]} */
export const storedApplications = [
  {
    name: "stored-chat",
    port: 8700,
    key: chat.key,
    isStored: true,
    hasBadRelease: true,
    command: (port) => ["uvicorn", "stored_chat:app", "--app-dir", SERVERS, "--port", String(port), "--no-access-log"],
    variables: { PYTHONPATH: fileURLToPath(new URL("../../../bindings/keys/python", import.meta.url)) },
    visit: (client) => converse(client, LONG_ANSWER_SECONDS),
    read: chat.read,
  },
  {
    name: "stored-game",
    port: 8800,
    key: { mandoline: "path:0" },
    isStored: true,
    hasBadRelease: true,
    deletesEmptyRooms: true,
    command: () => runTypeScript("stored-game.mts"),
    visit: play,
    read: readMoves,
    erase: leave,
  },
  {
    name: "stored-rooms",
    port: 8900,
    key: rooms.key,
    isStored: true,
    hasBadRelease: true,
    command: () => runTypeScript("stored-rooms.mts"),
    visit: rooms.visit,
    read: rooms.read,
  },
];

/** @param {string} file */
function runTypeScript(file) {
  return ["node", "--import", import.meta.resolve("tsx"), `${SERVERS}/${file}`];
}
