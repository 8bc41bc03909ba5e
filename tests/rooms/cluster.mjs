// An assigner with the job `rooms`, and its agents and proxies, as processes on loopback.
// `MANDOLINE_BIN` names the program.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

export const PROGRAM = process.env.MANDOLINE_BIN ?? "mandoline";
/** After this time something hangs. */
const PATIENCE_MS = 120_000;

/** Returns the path of a file, relative to this folder. */
export const file = (name) => fileURLToPath(new URL(name, import.meta.url));

/** Waits until `look` returns something, without an error. */
export async function until(what, look) {
  let failure;
  for (const end = Date.now() + PATIENCE_MS; Date.now() < end; await sleep(100)) {
    try {
      const found = await look();
      if (found) return found;
    } catch (error) {
      failure = error;
    }
  }
  throw new Error(`waited in vain for ${what}`, { cause: failure });
}

/** Below the ports that the system gives to clients. */
let lastPort = 24_000 + (process.pid % 50) * 100;

export async function freeAddress() {
  for (;;) {
    const port = ++lastPort;
    const probe = createServer().listen(port, "127.0.0.1");
    try {
      await once(probe, "listening");
      await once(probe.close(), "close");
      return `127.0.0.1:${port}`;
    } catch {
      // The port is taken.
    }
  }
}

export class Cluster {
  folder = mkdtempSync(join(tmpdir(), "rooms-"));
  processes = [];
  /** The agent of each server, by its name. */
  agents = new Map();
  log = "";

  static async start(spec = "") {
    const cluster = new Cluster();
    cluster.assigner = await freeAddress();
    const ports = ["--listen", cluster.assigner, "--peer-listen", await freeAddress()];
    cluster.spawn(["assigner", "--init", "--data-dir", join(cluster.folder, "data"), ...ports]);
    writeFileSync(join(cluster.folder, "job.yaml"), `name: rooms\n${spec}`);
    await until("the job", () => cluster.run("job", "apply", join(cluster.folder, "job.yaml")));
    return cluster;
  }

  spawn(args, variables = {}) {
    const env = { ...process.env, MANDOLINE_ASSIGNERS: this.assigner, ...variables };
    return this.adopt(spawn(PROGRAM, args, { env, stdio: ["ignore", "ignore", "pipe"] }));
  }

  /** Logs the errors of a process, and ends it with the cluster. */
  adopt(child) {
    child.stderr.on("data", (text) => {
      this.log += text;
    });
    child.ended = once(child, "exit");
    this.processes.push(child);
    return child;
  }

  async run(...args) {
    const options = { maxBuffer: 1 << 26 };
    return (await promisify(execFile)(PROGRAM, [...args, "--assigners", this.assigner], options)).stdout;
  }

  async json(...args) {
    return JSON.parse(await this.run(...args, "--json"));
  }

  /** Starts a proxy, and returns its process with its `address`. */
  async proxy(key, ...options) {
    const [address, admin] = [await freeAddress(), await freeAddress()];
    const ports = ["--listen", address, "--admin", admin];
    const proxy = this.spawn(["proxy", "--job", "rooms", "--key", key, ...ports, ...options]);
    await until("the proxy", async () => (await fetch(`http://${admin}/readyz`)).ok);
    return Object.assign(proxy, { address });
  }

  /** Starts a server in Node under an agent, and waits until it has keys. `gate` has the gate's options. */
  async server(name, script, { gate, env } = {}) {
    const server = await freeAddress();
    const address = gate ? await freeAddress() : server;
    const [HOST, PORT] = server.split(":");
    const options = [
      "--name",
      name,
      "--for",
      server,
      "--every",
      "200ms",
      ...(gate ? ["--gate", address, ...gate] : []),
    ];
    const agent = this.spawn(["agent", "--job", "rooms", ...options, "--", "node", script], { HOST, PORT, ...env });
    this.agents.set(name, Object.assign(agent, { address, server }));
    const hasKeys = (task) => task.name === name && task.slices > 0;
    await until(`${name} to have keys`, async () => (await this.json("task", "list")).some(hasKeys));
    return agent;
  }

  /** Stops a server as a service manager would. */
  async stop(name) {
    const agent = this.agents.get(name);
    this.agents.delete(name);
    agent.kill();
    await agent.ended;
  }

  async owner(room) {
    return (await fetch(`http://${this.assigner}/api/v1/jobs/rooms/owner?key=${room}`)).json();
  }

  /** Returns the moves after a time. */
  async moves(since) {
    return (await this.json("moves", "rooms", "-n", "1000")).filter((move) => Date.parse(move.at) >= since);
  }

  async end() {
    await Promise.all([...this.agents.keys()].map((name) => this.stop(name)));
    for (const child of this.processes) child.kill("SIGKILL");
    await Promise.all(this.processes.map((child) => child.ended));
    rmSync(this.folder, { recursive: true });
  }
}

/** Runs a function with a cluster. Prints the logs if it fails. */
export async function withCluster(spec, use) {
  const cluster = await Cluster.start(spec);
  try {
    return await use(cluster);
  } catch (error) {
    console.error(cluster.log.split("\n").slice(-60).join("\n"));
    throw error;
  } finally {
    await cluster.end();
  }
}
