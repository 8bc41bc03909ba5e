// The PostgreSQL server of Mandoline's store, with its data in the week's folder.

import { execFile } from "node:child_process";
import { chmodSync, chownSync, mkdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { startProcess, until } from "./harness.mjs";

/** @import { Process } from "../node/process.mjs" */

const DATA = "postgres";
const PORT = "5432";
const USER = "week";
/** The user `nobody`. PostgreSQL does not run as root. */
const NOBODY = 65_534;

export class Postgres {
  url = `postgres://${USER}@127.0.0.1:${PORT}/postgres`;
  /** @type {Process | undefined} */
  #server;
  #programs;

  /** @param {string} programs the folder with `initdb` and `postgres` */
  constructor(programs) {
    this.#programs = programs;
  }

  /** Creates the data, and starts the server. */
  async create() {
    mkdirSync(DATA);
    if (hasOtherUsers()) {
      chmodSync(".", 0o711);
      chownSync(DATA, NOBODY, NOBODY);
    }
    const command = this.#asNobody("initdb", "--no-sync", "--no-locale", "--auth", "trust", "-U", USER, DATA);
    const code = await startProcess("initdb", command).ended();
    if (code !== 0) throw new Error(`initdb ended with ${code}: see initdb.log`);
    await this.#start();
  }

  /**
   * Stops the server without a checkpoint, as in a crash, and starts it again.
   * @param {number} seconds
   */
  async goAway(seconds) {
    this.#server?.signal("SIGQUIT");
    await Promise.all([this.#server?.ended(), sleep(seconds * 1000)]);
    await this.#start();
  }

  async #start() {
    // The host never crashes here, so commits need no fsync, which would wait for other programs' writes.
    const command = this.#asNobody("postgres", "-D", DATA, "-F", "-h", "127.0.0.1", "-p", PORT, "-k", "");
    this.#server = startProcess("postgres", command);
    await until("PostgreSQL", () => promisify(execFile)(join(this.#programs, "pg_isready"), ["-d", this.url]));
  }

  /**
   * @param {string} program
   * @param {string[]} words
   */
  #asNobody(program, ...words) {
    const launcher = hasOtherUsers()
      ? ["setpriv", `--reuid=${NOBODY}`, `--regid=${NOBODY}`, "--clear-groups"]
      : ["unshare", `--map-user=${NOBODY}`, `--map-group=${NOBODY}`];
    return [...launcher, join(this.#programs, program), ...words];
  }
}

/** If an ordinary user starts the week, its namespace has only one user, which appears as root. */
function hasOtherUsers() {
  return readFileSync("/proc/self/uid_map", "utf8").trim().split(/\s+/).at(-1) !== "1";
}
