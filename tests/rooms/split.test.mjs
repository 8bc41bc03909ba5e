// Unchanged room servers behind plain agents and two proxies: no change of servers splits a room.

import assert from "node:assert/strict";
import { test } from "node:test";
import { io } from "socket.io-client";
import WebSocket from "ws";
import { WebsocketProvider } from "y-websocket";
import * as Y from "yjs";
import { until } from "../node/wait.mjs";
import { file, withCluster } from "./cluster.mjs";

const ROOMS = Array.from({ length: 100 }, (_, number) => `room-${number}`);
// Each provider listens for the end of the process.
process.setMaxListeners(0);

const KINDS = {
  "y-websocket": {
    script: file("node_modules/@y/websocket-server/src/server.js"),
    key: "path:0",
    join(proxy, room, closed) {
      const document = new Y.Doc();
      // Otherwise the clients of one process would hear each other without a server.
      const options = { WebSocketPolyfill: WebSocket, disableBc: true };
      const provider = new WebsocketProvider(`ws://${proxy}`, room, document, options);
      provider.on("connection-close", closed);
      const said = document.getMap("said");
      const leave = () => {
        provider.off("connection-close", closed);
        provider.destroy();
        document.destroy();
      };
      return { say: (text) => said.has(text) || said.set(text, true), heard: (text) => said.has(text), leave };
    },
  },
  "Socket.IO": {
    script: file("chat.mjs"),
    key: "query:room",
    join(proxy, room, closed) {
      const [socket, said] = [io(`http://${proxy}`, { query: { room }, forceNew: true }), new Set()];
      socket.on("said", (text) => said.add(text)).on("disconnect", closed);
      // A client begins by polling, and only its WebSocket is closed at a move.
      // If a move breaks its upgrade, it never tries again, and would stay silent here for good.
      socket.io.on("open", () => {
        const { engine } = socket.io;
        engine.once("upgradeError", () => engine.close());
      });
      const say = (text) => socket.io.engine?.transport?.name === "websocket" && socket.volatile.emit("say", text);
      return { say, heard: (text) => said.has(text), leave: () => socket.off("disconnect").close() };
    },
  },
};

for (const [name, { script, key, join }] of Object.entries(KINDS)) {
  test(`no room of ${name} is split, and only rooms that move are closed`, (context) =>
    withCluster("balance_every: 2s\n", async (cluster) => {
      for (const server of ["a", "b"]) await cluster.server(server, script);
      const proxies = [(await cluster.proxy(key)).address, (await cluster.proxy(key)).address];
      const closed = new Set();
      const members = ROOMS.map((room) => proxies.map((proxy) => join(proxy, room, () => closed.add(room))));
      context.after(() => members.flat().map((member) => member.leave()));
      const places = await Promise.all(ROOMS.map(async (room) => (await cluster.owner(room)).slice_key));

      /** A new member finds the owner. So all hear each other only if nobody stays at another server. */
      async function untilWhole(step) {
        await cluster.run("assignment", "freeze", "rooms");
        const rooms = ROOMS.map((room, number) => [...members[number], join(proxies[number % 2], room, () => {})]);
        try {
          await until(`whole rooms after ${step}`, () => {
            const isWhole = (room) =>
              room.every((member) => room.every((_, other) => member.heard(`${step} ${other}`)));
            const split = rooms.filter((room) => !isWhole(room));
            for (const room of split) for (const [number, member] of room.entries()) member.say(`${step} ${number}`);
            return split.length === 0;
          });
        } finally {
          for (const room of rooms) room.at(-1).leave();
        }
      }

      async function change(step, make) {
        const began = Date.now();
        closed.clear();
        await cluster.run("assignment", "unfreeze", "rooms");
        await make();
        await untilWhole(step);
        const [wholeAt, moves] = [Date.now(), await cluster.moves(began)];
        const hasMoved = (place) => moves.some(({ slice }) => slice.slice(0, 16) <= place && place <= slice.slice(-16));
        const stayed = ROOMS.filter((_, number) => !hasMoved(places[number]));
        assert.deepEqual(
          stayed.filter((room) => closed.has(room)),
          [],
          step,
        );
        assert.ok(closed.size > 0, step);
        const seconds = (wholeAt - Date.parse(moves.at(-1).at)) / 1000;
        context.diagnostic(
          `${step}: ${closed.size} rooms closed, ${stayed.length} stayed; all whole ${seconds} s after the last move`,
        );
      }

      await untilWhole("the start");
      await change("a join", async () => {
        await cluster.server("c", script);
        await until("a room to move", () => closed.size > 0);
      });
      await change("a drain", () => cluster.run("task", "drain", "a"));
      await change("a restart of all", async () => {
        for (const server of ["a", "b", "c"]) {
          await cluster.stop(server);
          await cluster.server(server, script);
        }
      });
    }));
}
