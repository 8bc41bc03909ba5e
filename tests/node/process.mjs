// Child processes for the tests in Node. Each has its output in a log file.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync, readFileSync } from "node:fs";
import { resolve } from "node:path";
import { waitFor } from "./wait.mjs";

/** The binary under test. Its path is absolute, because a child may run in another folder. */
export const PROGRAM = process.env.MANDOLINE_BIN ? resolve(process.env.MANDOLINE_BIN) : "mandoline";

/** The user's own settings of Mandoline must not change a test, except for the log level. */
export const ENVIRONMENT = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !name.startsWith("MANDOLINE_") || name === "MANDOLINE_LOG"),
);

export class Process {
  #child;
  #ended;
  #logFile;

  /**
   * Starts a command in `folder`, and appends its output to the file `NAME.log` there.
   * @param {string} name
   * @param {string[]} command
   * @param {{variables?: Record<string, string>, folder?: string, detached?: boolean}} options
   *   A process that is `detached` has a session of its own, so Ctrl-C does not reach it.
   */
  constructor(name, [program, ...words], { variables = {}, folder = ".", detached = false } = {}) {
    this.name = name;
    this.#logFile = resolve(folder, `${name}.log`);
    const log = openSync(this.#logFile, "a");
    const env = { ...ENVIRONMENT, ...variables };
    this.#child = spawn(program, words, { cwd: folder, env, stdio: ["ignore", log, log], detached });
    this.#ended = once(this.#child, "exit");
    closeSync(log);
  }

  get pid() {
    return this.#child.pid;
  }

  /** Returns the output so far, after that of earlier processes with this name. */
  log() {
    return readFileSync(this.#logFile, "utf8");
  }

  /** Prints the end of the log, to explain a failed test. */
  printLog() {
    console.error(`--- ${this.name}\n${this.log().slice(-3000)}`);
  }

  /** @param {NodeJS.Signals} signal */
  signal(signal) {
    this.#child.kill(signal);
  }

  /** Kills the process that this one has started. */
  killChild() {
    execFileSync("pkill", ["-KILL", "--oldest", "--parent", String(this.pid)]);
  }

  /** @returns {Promise<number | string>} the exit code, or the signal that ended the process */
  async ended() {
    const [code, signal] = await waitFor(`the end of ${this.name}`, this.#ended);
    return code ?? signal;
  }

  /** @param {NodeJS.Signals} signal */
  stop(signal = "SIGTERM") {
    this.signal(signal);
    return this.ended();
  }
}
