// An application under `mandoline dev`, and its visitors. `MANDOLINE_BIN` names the binary.

import { execFile } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { ENVIRONMENT, PROGRAM, Process } from "../node/process.mjs";
import { until } from "../node/wait.mjs";

/** Returns the path of a file in this folder. */
export const file = (name) => fileURLToPath(new URL(name, import.meta.url));

/** A running `mandoline dev`, in a folder of its own. */
export class Dev {
  folder = mkdtempSync(join(tmpdir(), "sessions-"));
  #processes = [];

  /** Starts it with these files and options, and stops it after the test. */
  static async start(context, files, options) {
    const dev = new Dev();
    for (const [name, text] of Object.entries(files)) dev.write(name, text);
    const main = dev.#start("dev", ["dev", "--port-base=0", ...options]);
    context.after(() => dev.#end(context));
    await until("the service", () => main.log().includes("Press Ctrl-C"));
    dev.url = /proxy +(\S+)/.exec(main.log())[1];
    dev.assigner = /web page +http:\/\/([^/]+)/.exec(main.log())[1];
    dev.gates = /new version .* reload (.*)/.exec(main.log())[1].split(" ");
    return dev;
  }

  write(name, text) {
    writeFileSync(join(this.folder, name), text);
  }

  remove(name) {
    rmSync(join(this.folder, name));
  }

  /** Starts a further gate, and waits until it has keys. */
  async join(name, options) {
    const gate = this.#start(name, [
      "agent",
      `--name=${name}`,
      "--gate=127.0.0.1:0",
      `--assigners=${this.assigner}`,
      ...options,
    ]);
    await until(`${name} to get keys`, async () => (await this.task(name)).slices > 0);
    return gate;
  }

  /** Runs a command, and returns its exit code and output. */
  run(...words) {
    const env = { ...ENVIRONMENT, MANDOLINE_ASSIGNERS: this.assigner };
    return new Promise((resolve) => {
      execFile(PROGRAM, words, { env }, (error, stdout, stderr) => resolve({ code: error?.code ?? 0, stdout, stderr }));
    });
  }

  async tasks() {
    return JSON.parse((await this.run("task", "list", "--json")).stdout);
  }

  async task(name) {
    return (await this.tasks()).find((task) => task.name === name);
  }

  /** Stops all processes as Ctrl-C does, and returns the exit code of `dev`. */
  async stop() {
    const [code] = await Promise.all(this.#processes.map((child) => child.stop("SIGINT")));
    return code;
  }

  #start(name, words) {
    this.#processes.push(new Process(name, [PROGRAM, ...words], { folder: this.folder }));
    return this.#processes.at(-1);
  }

  async #end(context) {
    await this.stop();
    if (!context.passed) for (const child of this.#processes) child.printLog();
    rmSync(this.folder, { recursive: true });
  }
}

/** A browser with its cookies, at an application that answers `{count, server}`. */
export class Visitor {
  #cookies = new Map();
  /** The last good answer. */
  last = { count: 0 };
  resets = 0;
  failures = 0;

  constructor(url) {
    this.url = url;
  }

  /** Returns a visitor who has returned the cookie, and so has a live session. */
  static async live(url) {
    const visitor = new Visitor(url);
    await visitor.visit();
    await visitor.visit();
    return visitor;
  }

  get cookie() {
    return [...this.#cookies].map((pair) => pair.join("=")).join("; ");
  }

  /** Returns true if the request has succeeded. */
  async visit() {
    const response = await fetch(this.url, { headers: { cookie: this.cookie } });
    for (const line of response.headers.getSetCookie()) this.#cookies.set(...line.split(";")[0].split("="));
    const text = await response.text();
    if (!response.ok) {
      this.failures += 1;
      return false;
    }
    const answer = JSON.parse(text);
    // The count alone can miss a reset: a session may return to a server that still has its first request.
    const hasMoved = this.last.count > 0 && answer.server !== this.last.server;
    if (hasMoved || answer.count !== this.last.count + 1) this.resets += 1;
    this.last = answer;
    return true;
  }
}

/** Returns a function that picks an item by Zipf's law: the first has a quarter of 30 items' turns. */
export function unevenly(items) {
  const turns = items.flatMap((item, rank) => Array(Math.ceil(items.length / (rank + 1))).fill(item));
  return () => turns[Math.floor(Math.random() * turns.length)];
}

/** Calls `act` for the numbers below `count`, a few at a time, and returns the results. */
export async function repeat(count, act) {
  const results = [];
  let next = 0;
  const work = async () => {
    while (next < count) results.push(await act(next++));
  };
  await Promise.all(Array.from({ length: 8 }, work));
  return results;
}

/** Calls `act` again and again, until `during` has ended. Returns the result of `during`. */
export async function meanwhile(act, during) {
  let isOver = false;
  const acting = (async () => {
    while (!isOver) await act();
  })();
  const ending = during().finally(() => {
    isOver = true;
  });
  return (await Promise.all([ending, acting]))[0];
}
