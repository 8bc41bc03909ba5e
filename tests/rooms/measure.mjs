// The figures about sockets and gates in docs/benchmarks.md. All jobs have the default settings.
//
//   cd tests/rooms && npm install && MANDOLINE_BIN=../../target/release/mandoline node measure.mjs NAME
//
// `keys` needs wrk. `storm` and `sockets` need a limit of 20,000 open files.

import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import WebSocket from "ws";
import { until } from "../node/wait.mjs";
import { file, withCluster } from "./cluster.mjs";

const ECHO = file("echo.mjs");
const GATE = { gate: ["--key", "path:0", "--hook", "/_unload"] };
const EXCLUSIVE = "consistency: exclusive\n";

const memoryKib = ({ pid }, line = "VmRSS") =>
  Number(readFileSync(`/proc/${pid}/status`, "utf8").match(`${line}:\\s*(\\d+)`)[1]);

function cpuSeconds({ pid }) {
  const fields = readFileSync(`/proc/${pid}/stat`, "utf8").split(" ");
  return (Number(fields[13]) + Number(fields[14])) / 100;
}

/** A client that reconnects after 0.2 s without jitter, as y-websocket does, and then sends a burst. */
class Client {
  closedAt = [];

  constructor(proxy, room, burst = 0) {
    Object.assign(this, { proxy, room, burst });
    this.connect();
  }

  connect() {
    this.socket = new WebSocket(`ws://${this.proxy}/${this.room}`).on("error", () => {});
    this.socket.on("open", () => {
      this.openedAt = Date.now();
      for (let count = 0; count < this.burst; count++) this.send();
    });
    this.socket.on("close", () => {
      this.closedAt.push(Date.now());
      setTimeout(() => this.connect(), 200);
    });
  }

  get isOpen() {
    return this.socket.readyState === WebSocket.OPEN;
  }

  send() {
    if (this.isOpen) this.socket.send("x".repeat(200));
  }
}

/** Opens ten sockets for each room, a few rooms at a time. */
async function fill(proxies, rooms, burst) {
  const clients = [];
  while (clients.length < rooms * 10) {
    const join = (at) => new Client(proxies[at % proxies.length], `room-${Math.floor(at / 10)}`, burst);
    const more = Array.from({ length: 250 }, (_, at) => join(clients.length + at));
    await until("sockets to open", () => more.every((client) => client.isOpen));
    clients.push(...more);
  }
  return clients;
}

function wrk(address, ...options) {
  const report = execFileSync("wrk", ["-t1", ...options, `http://${address}/room`], { encoding: "utf8" });
  return { requests: Number(report.match(/(\d+) requests/)[1]), failed: /Non-2xx|Socket errors/.test(report) };
}

const MEASURES = {
  /** Twenty busy rooms begin on one of four servers. */
  busy: () =>
    withCluster("", async (cluster) => {
      const names = ["a", "b", "c", "d"];
      for (const name of names) await cluster.server(name, ECHO);
      const [{ address }, rooms] = [await cluster.proxy("path:0"), []];
      for (let number = 0; rooms.length < 20; number++) {
        const name = `room-${number}`;
        if ((await cluster.owner(name)).task === "a") rooms.push({ name, rate: 5 + rooms.length / 2 });
      }
      const clients = rooms.flatMap(({ name, rate }) =>
        [0, 1].map(() => {
          const client = new Client(address, name, 20);
          const type = () => {
            client.send();
            setTimeout(type, (-1000 * Math.log(1 - Math.random())) / rate);
          };
          type();
          return client;
        }),
      );
      await sleep(300_000);
      const [settledAt, traffic] = [Date.now(), Object.fromEntries(names.map((name) => [name, 0]))];
      for (const { name, rate } of rooms) traffic[(await cluster.owner(name)).task] += rate;
      const mean = rooms.reduce((sum, { rate }) => sum + rate, 0) / names.length;
      await sleep(300_000);
      const moved = clients.filter((client) => client.closedAt.at(-1) > settledAt).map((client) => client.room);
      return { busiest_over_mean: Math.max(...Object.values(traffic)) / mean, rooms_moved_later: new Set(moved).size };
    }),

  /** One of three servers with 5,000 sockets each is stopped. */
  storm: () =>
    withCluster("", async (cluster) => {
      for (const name of ["a", "b", "c"]) await cluster.server(name, ECHO);
      const proxies = [(await cluster.proxy("path:0")).address, (await cluster.proxy("path:0")).address];
      const clients = await fill(proxies, 1500, 5);
      await sleep(90_000);
      const began = Date.now();
      await cluster.stop("a");
      const stopped = Date.now();
      await until("all sockets to be back", () => clients.every((client) => client.isOpen));
      const moved = clients.filter((client) => client.closedAt.at(-1) > began);
      const perSecond = [];
      for (const client of moved) {
        const second = Math.floor((client.closedAt.at(-1) - began) / 1000);
        perSecond[second] = (perSecond[second] ?? 0) + 1;
      }
      const back = Math.max(...moved.map((client) => client.openedAt));
      await sleep(120_000);
      return {
        sockets_closed: moved.length,
        most_in_a_second: Math.max(...perSecond.filter(Boolean)),
        all_back_s: (back - began) / 1000,
        agent_ended_s: (stopped - began) / 1000,
        other_moves_in_two_minutes: (await cluster.moves(began)).filter((move) => move.reason !== "drain").length,
      };
    }),

  /** Ten thousand quiet sockets through two proxies and two gates. */
  sockets: () =>
    withCluster(EXCLUSIVE, async (cluster) => {
      const gates = [await cluster.server("a", ECHO, GATE), await cluster.server("b", ECHO, GATE)];
      const proxies = [await cluster.proxy("path:0"), await cluster.proxy("path:0")];
      const total = (processes, read) => processes.reduce((sum, process) => sum + read(process), 0);
      const both = (read) => [total(gates, read), total(proxies, read)];
      const empty = both(memoryKib);
      const addresses = proxies.map((proxy) => proxy.address);
      const clients = await fill(addresses, 1000, 1);
      const before = both(cpuSeconds);
      await sleep(60_000);
      const [full, after] = [both(memoryKib), both(cpuSeconds)];
      const cost = (at) => ({
        kib_per_socket: (full[at] - empty[at]) / clients.length,
        cpu_percent: (after[at] - before[at]) / 0.6,
      });
      return { open: clients.filter((client) => client.isOpen).length, gates: cost(0), proxies: cost(1) };
    }),

  /** A million different keys pass a gate. */
  keys: () =>
    withCluster(EXCLUSIVE, async (cluster) => {
      const agent = await cluster.server("a", ECHO, GATE);
      await until("the gate", async () => (await fetch(`http://${agent.address}/room`)).ok);
      const [script, result] = [join(cluster.folder, "keys.lua"), { keys: 0, failed: false, peak_mib: [] }];
      while (result.keys < 1_000_000) {
        const source = `n = ${result.keys * 2} request = function() n = n + 1 return wrk.format(nil, ("/room-%031d"):format(n)) end`;
        writeFileSync(script, source);
        const { requests, failed } = wrk(agent.address, "-c32", "-d10s", "-s", script);
        Object.assign(result, { keys: result.keys + requests, failed: result.failed || failed });
        result.peak_mib.push(Math.round(memoryKib(agent, "VmHWM") / 1024));
      }
      return result;
    }),
};

const measure = MEASURES[process.argv[2]];
console.log(measure ? JSON.stringify(await measure()) : `choose one of: ${Object.keys(MEASURES).join(", ")}`);
process.exit(measure ? 0 : 2);
