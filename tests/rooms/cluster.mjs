// An assigner with the job `rooms`, and its agents and proxies, as processes on loopback.
// `MANDOLINE_BIN` names the binary.

import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { ENVIRONMENT, PROGRAM, Process } from "../node/process.mjs";
import { until } from "../node/wait.mjs";

/** Returns the path of a file, relative to this folder. */
export const file = (name) => fileURLToPath(new URL(name, import.meta.url));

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

  static async start(spec = "") {
    const cluster = new Cluster();
    cluster.assigner = await freeAddress();
    const ports = ["--listen", cluster.assigner, "--peer-listen", await freeAddress()];
    cluster.spawn("assigner", [PROGRAM, "assigner", "--init", "--data-dir", "data", ...ports]);
    writeFileSync(join(cluster.folder, "job.yaml"), `name: rooms\n${spec}`);
    await until("the job", () => cluster.run("job", "apply", join(cluster.folder, "job.yaml")));
    return cluster;
  }

  /** Starts a command that ends with the cluster. */
  spawn(name, command, variables = {}) {
    const options = { folder: this.folder, variables: { MANDOLINE_ASSIGNERS: this.assigner, ...variables } };
    this.processes.push(new Process(name, command, options));
    return this.processes.at(-1);
  }

  async run(...args) {
    const options = { env: ENVIRONMENT, maxBuffer: 1 << 26 };
    return (await promisify(execFile)(PROGRAM, [...args, "--assigners", this.assigner], options)).stdout;
  }

  async json(...args) {
    return JSON.parse(await this.run(...args, "--json"));
  }

  /** Starts a proxy, and returns its process with its `address`. */
  async proxy(key, ...options) {
    const [address, admin] = [await freeAddress(), await freeAddress()];
    const ports = ["--listen", address, "--admin", admin];
    const command = [PROGRAM, "proxy", "--job", "rooms", "--key", key, ...ports, ...options];
    const proxy = this.spawn(`proxy-${address}`, command);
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
    const command = [PROGRAM, "agent", "--job", "rooms", ...options, "--", "node", script];
    const agent = this.spawn(name, command, { HOST, PORT, ...env });
    this.agents.set(name, Object.assign(agent, { address, server }));
    const hasKeys = (task) => task.name === name && task.slices > 0;
    await until(`${name} to have keys`, async () => (await this.json("task", "list")).some(hasKeys));
    return agent;
  }

  /** Stops a server as a service manager would. */
  async stop(name) {
    const agent = this.agents.get(name);
    this.agents.delete(name);
    await agent.stop();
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
    await Promise.all(this.processes.map((child) => child.stop("SIGKILL")));
    rmSync(this.folder, { recursive: true });
  }
}

/** Runs a function with a cluster. Prints the logs if it fails. */
export async function withCluster(spec, use) {
  const cluster = await Cluster.start(spec);
  try {
    return await use(cluster);
  } catch (error) {
    for (const child of cluster.processes) child.printLog();
    throw error;
  } finally {
    await cluster.end();
  }
}
