// A process of the week, with its log in a file.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync, readdirSync, readFileSync } from "node:fs";
import { waitFor } from "./wait.mjs";

/** The caller's own settings of Mandoline must not reach the week. */
export const ENVIRONMENT = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !name.startsWith("MANDOLINE_") || name === "MANDOLINE_LOG"),
);

export class Process {
  #child;
  #ended;

  /**
   * @param {string} name
   * @param {string[]} command
   * @param {Record<string, string>} variables
   */
  constructor(name, [program, ...words], variables = {}) {
    const log = openSync(`${name}.log`, "a");
    this.name = name;
    const env = { ...ENVIRONMENT, ...variables };
    // A session of its own, as under systemd. Linux divides the CPU among sessions, and each server has one.
    this.#child = spawn(program, words, { env, stdio: ["ignore", log, log], detached: true });
    this.#ended = once(this.#child, "exit");
    closeSync(log);
  }

  /** @param {NodeJS.Signals} signal */
  signal(signal) {
    this.#child.kill(signal);
  }

  /** Kills the process that this one has started. */
  killChild() {
    const { pid } = this.#child;
    const threads = readdirSync(`/proc/${pid}/task`);
    const children = threads.map((thread) => readFileSync(`/proc/${pid}/task/${thread}/children`, "utf8"));
    process.kill(Number.parseInt(children.join(""), 10), "SIGKILL");
  }

  /** @returns {Promise<number | string>} the exit code, or the signal that ended the process */
  async ended() {
    const [code, signal] = await waitFor(`the end of ${this.name}`, this.#ended);
    return code ?? signal;
  }

  stop() {
    this.signal("SIGTERM");
    return this.ended();
  }
}
