// Three assigners, a proxy and an exclusive job for each application, and a gate for each server
// that does not link the library. Each process gets its addresses and the variables of its unit,
// and no other setting, except for a low limit on carried or stored keys in a week with the crawler.
//
// `Backhaul` puts nginx in the proxy's place, by overriding the protected members.

import { execFile } from "node:child_process";
import { writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { ENVIRONMENT } from "../../node/process.mjs";
import { waitFor } from "../../node/wait.mjs";
import { KEYS } from "../client.mjs";
import { prioritise, startProcess, until, untilListens } from "../harness.mjs";
import { unitVariables } from "./units.mjs";

/** @import { Process } from "../../node/process.mjs" */
/** @import { Application, Router, Server } from "../types.js" */

const NODES = [7400, 7410, 7420];
const ASSIGNERS = NODES.map((port) => `127.0.0.1:${port}`).join(",");
const PEERS = NODES.map((port) => `127.0.0.1:${port}/${port + 1}`).join(",");
/** The admin port of a gate or a proxy lies this far above its port. */
const PORT_OFFSET = 50;
/** With the default, the crawler would need minutes to fill a gate. */
const MAX_KEYS = 200;
/** Stored keys cost the crawler more time. This still leaves one gate room for all keys of the clients. */
const MAX_STORED_KEYS = 50;

/** @implements {Router} */
export class Mandoline {
  /** @type {string[]} */
  misses = [];
  /** The signal by which a proxy's unit stops it. @protected @type {NodeJS.Signals} */
  proxyStopSignal = "SIGTERM";
  /** @type {Process[]} */
  #assigners = [];
  /** @type {Map<Application, Process>} */
  #proxies = new Map();
  /** The gate of each server, or the server itself if it links the library. @type {Map<Server, Process>} */
  #tasks = new Map();
  /** The latest session of each server that links the library. @type {Map<Server, number | undefined>} */
  #sessions = new Map();
  /** The names of the servers that were frozen. @type {Set<string>} */
  #frozen = new Set();
  /** The hash of each key, as 16 hexadecimal digits. @type {Map<string, string>} */
  #hashes = new Map();
  #program;
  #units;
  #storeUrl;
  #hasLowKeyLimits;

  /**
   * @param {string} program
   * @param {string} units
   * @param {{storeUrl?: string, hasLowKeyLimits: boolean}} settings
   */
  constructor(program, units, { storeUrl = "", hasLowKeyLimits }) {
    this.#program = program;
    this.#units = units;
    this.#storeUrl = storeUrl;
    this.#hasLowKeyLimits = hasLowKeyLimits;
  }

  /** @param {Server[]} servers */
  async start(servers) {
    const applications = [...new Set(servers.map((server) => server.application))];
    const isFirstStart = this.#assigners.length === 0;
    this.#assigners = NODES.map((port) => this.#spawnAssigner(port));
    if (isFirstStart) await Promise.all(applications.map((it) => this.#createJob(it)));
    this.#proxies = new Map(applications.map((application) => [application, this.spawnProxy(application)]));
    await Promise.all(servers.map((server) => this.startServer(server)));
    for (const application of applications) await this.untilProxyIsReady(application);
    if (isFirstStart) this.#hashes = await this.#hashKeys(applications[0].name);
  }

  /** The order of the units. */
  async stopInOrder() {
    await this.#stopAllTasks();
    await this.#stopProxies();
    await this.#stop(this.#assigners);
  }

  async stopAtOnce() {
    await Promise.all([this.#stop(this.#assigners), this.#stopProxies(), this.#stopAllTasks()]);
  }

  /** @param {Server} server */
  startServer(server) {
    return server.application.isLinked ? this.#startLinked(server) : this.#startGate(server);
  }

  /** @param {Server} server */
  async #startLinked(server) {
    const { application, name, port } = server;
    const variables = {
      MANDOLINE_ASSIGNERS: ASSIGNERS,
      MANDOLINE_JOB: application.name,
      MANDOLINE_NAME: name,
      MANDOLINE_LISTEN: `127.0.0.1:${port}`,
      ...this.#storeVariables(application),
    };
    this.#tasks.set(server, startProcess(name, application.command(port), variables));
    await untilListens(port);
    // After a crash, the session of the process before this one is listed until its lease has ended.
    const before = this.#sessions.get(server);
    const session = await until(`${name} to register`, async () => {
      /** @type {{name: string, phase: string, session: number}[]} */
      const tasks = JSON.parse((await this.#command("task", "list", "--json")).output);
      return tasks.find((it) => it.name === name && it.phase === "serving" && it.session !== before)?.session;
    });
    this.#sessions.set(server, session);
  }

  /** @param {Server} server */
  async #startGate(server) {
    const { application, name, port, variables } = server;
    const words = [
      ...["agent", "--job", application.name, "--name", name, "--assigners", ASSIGNERS],
      ...["--gate", `127.0.0.1:${port}`, "--admin", `127.0.0.1:${port + PORT_OFFSET}`],
      ...["--key", application.key.mandoline, ...this.gateOptions(application), "--"],
      ...application.command(port).map((word) => (word === String(port) ? "{port}" : word)),
    ];
    const allVariables = { ...variables, ...this.#storeVariables(application), ...this.credentials(application.name) };
    this.#tasks.set(server, this.#spawn("mandoline-gate@", name, words, allVariables));
    await untilReady(name, port);
  }

  /** @param {Server[]} servers */
  async reload(servers) {
    await Promise.all(servers.map(({ port }) => this.#demand("reload", `127.0.0.1:${port}`)));
  }

  /** @param {Server} server */
  stopServer(server) {
    return this.#stop([this.#task(server)]);
  }

  /** @param {Server} server */
  drain(server) {
    return this.#demand("task", "drain", server.name, "--wait");
  }

  /** @param {Server} server */
  undrain(server) {
    return this.#demand("task", "undrain", server.name);
  }

  /**
   * @param {Server} server
   * @param {{withGate?: boolean}} [how]
   */
  async crash(server, { withGate } = {}) {
    const before = await this.#keysOf(server);
    if (withGate || server.application.isLinked) this.#task(server).signal("SIGKILL");
    else this.#task(server).killChild();
    // A key may have arrived between the question and the crash.
    const after = await this.#keysOf(server);
    await this.#task(server).ended();
    return [...before, ...after];
  }

  /**
   * @param {Server} server
   * @param {number} seconds
   */
  async freeze(server, seconds) {
    const before = await this.#keysOf(server);
    this.#frozen.add(server.name);
    this.#task(server).signal("SIGSTOP");
    await sleep(seconds * 1000);
    const after = await this.#keysOf(server);
    this.#task(server).signal("SIGCONT");
    return [...before, ...after];
  }

  /**
   * @param {Server} server
   * @param {() => void} revert
   */
  async tryBadRelease(server, revert) {
    const before = await this.#keysOf(server);
    const { error } = await waitFor("the bad reload", this.#command("reload", `127.0.0.1:${server.port}`));
    revert();
    if (!error?.message.includes("fails more often")) this.misses.push(`the canary did not reject it: ${error}`);
    return [...before, ...(await this.#keysOf(server))];
  }

  /**
   * @param {Application} application
   * @param {NodeJS.Signals} signal
   */
  async restartProxy(application, signal) {
    await this.#proxies.get(application)?.stop(signal);
    this.#proxies.set(application, this.spawnProxy(application));
    await this.untilProxyIsReady(application);
  }

  /** @param {Server} server */
  async untilHasKeys(server) {
    await until(`${server.name} to have keys`, async () => (await this.#keysOf(server)).length > 0);
  }

  /** @param {boolean} isDue */
  async checkAlarm(isDue) {
    const findAlarm = async () =>
      (await this.#reportedLosses()).find((it) => !this.#namesStoredTask(it) && !this.#isCutByFreeze(it));
    if (isDue) {
      await until("the alarm work_lost", findAlarm).catch((error) => this.misses.push(error.message));
      return;
    }
    const alarm = await findAlarm();
    if (alarm) this.misses.push(`the alarm work_lost says: ${alarm}`);
  }

  /** A fault may still cut the answers of a stored application, and the alarm may say so. */
  async checkStoredKeys() {
    if (!this.#storeUrl) return;
    for (const alarm of await this.#reportedLosses()) {
      const isOfStoredKeys = this.#namesStoredTask(alarm) && alarm.includes("lost the state");
      if (isOfStoredKeys) this.misses.push(`despite the store, the alarm work_lost says: ${alarm}`);
    }
  }

  /**
   * @param {Application} application
   * @param {string} key
   */
  async deleteKey({ name }, key) {
    await this.#runOrThrow("store", "delete", name, key);
  }

  /** @protected @param {Application} application */
  spawnProxy({ name, port, key }) {
    const addresses = ["--listen", `127.0.0.1:${port}`, "--admin", `127.0.0.1:${port + PORT_OFFSET}`];
    const words = ["proxy", "--job", name, "--key", key.mandoline, "--assigners", ASSIGNERS, ...addresses];
    return this.#spawn("mandoline-proxy", `proxy-${name}`, words);
  }

  /** @protected @param {Application} application */
  async untilProxyIsReady({ name, port }) {
    await untilReady(`the proxy of ${name}`, port);
  }

  /** @protected @param {Application} application */
  gateOptions({ isOnlyInMemory, isStored }) {
    const limit = this.#hasLowKeyLimits ? ["--max-keys", String(isStored ? MAX_STORED_KEYS : MAX_KEYS)] : [];
    if (isStored) return ["--hook", "/_keys", ...limit];
    if (isOnlyInMemory) return ["--hook", "/_keys", "--carry", ...limit];
    return ["--hook", "/_unload", "--state", "own"];
  }

  /**
   * Returns the variables by which a caller proves its name. On loopback it needs none.
   * @protected
   * @param {string} _caller `nodes`, `operators`, or the name of a job for its gates
   * @returns {Record<string, string>}
   */
  credentials(_caller) {
    return {};
  }

  /**
   * Returns the JSON of a GET at an assigner.
   * @protected
   * @param {string} target a URL without its scheme
   * @returns {Promise<unknown>}
   */
  async askAssigner(target) {
    return (await fetch(`http://${target}`)).json();
  }

  /** Asks for one key after another, so that no burst delays the leader. @param {string} job */
  async #hashKeys(job) {
    const hashes = new Map();
    for (const key of KEYS) {
      const hash = await until(`an owner of ${key}`, async () => {
        const owner = await this.askAssigner(`127.0.0.1:${NODES[0]}/api/v1/jobs/${job}/owner?key=${key}`);
        return /** @type {{slice_key?: string}} */ (owner).slice_key;
      });
      hashes.set(key, hash);
    }
    return hashes;
  }

  /**
   * Reads the assignment once. A call for each key of each application would cost the leader of a debug build so
   * much CPU time that, on a busy machine, leases could run out.
   * @param {Server} server
   */
  async #keysOf({ application, name }) {
    /** @type {{slices: {slice: string, replicas: {task: string}[]}[]}} */
    const { slices } = JSON.parse(await this.#runOrThrow("assignment", "show", application.name, "--json"));
    const isOwned = (/** @type {string} */ hash) =>
      slices.findLast(({ slice }) => slice.slice(0, hash.length) <= hash)?.replicas.some(({ task }) => task === name);
    return [...this.#hashes].filter(([, hash]) => isOwned(hash)).map(([key]) => key);
  }

  /** @param {string} alarm */
  #namesStoredTask(alarm) {
    return [...this.#tasks.keys()].some(({ application, name }) => application.isStored && alarm.includes(name));
  }

  /**
   * A request that is in flight when its gate freezes outlasts the lease. The gate has to cut its response, and
   * rightly reports that. An alarm that also names lost state, or another task, does not match.
   * @param {string} alarm
   */
  #isCutByFreeze(alarm) {
    return this.#frozen.has(/^(\S+) aborted \d+ responses?$/.exec(alarm)?.[1] ?? "");
  }

  /** Returns the texts of the alarms `work_lost`. */
  async #reportedLosses() {
    /** @type {{alarms: {alarm: string, what: string}[]}} */
    const { alarms } = JSON.parse((await this.#command("check", "--json")).output);
    return alarms.filter(({ alarm }) => alarm === "work_lost").map(({ what }) => what);
  }

  /**
   * @param {Application} application
   * @returns {Record<string, string>}
   */
  #storeVariables({ isStored, isLinked }) {
    if (isStored) return { MANDOLINE_STORE: this.#storeUrl };
    return isLinked ? { MANDOLINE_STORE: "memory" } : {};
  }

  /** @param {number} port */
  #spawnAssigner(port) {
    const name = `assigner-${port}`;
    const addresses = ["--listen", `127.0.0.1:${port}`, "--peer-listen", `127.0.0.1:${port + 1}`, "--peers", PEERS];
    const words = ["assigner", "--data-dir", name, ...addresses];
    return prioritise(this.#spawn("mandoline-assigner", name, words, this.credentials("nodes")));
  }

  /**
   * @param {string} unit
   * @param {string} name
   * @param {string[]} words
   */
  #spawn(unit, name, words, variables = {}) {
    return startProcess(name, [this.#program, ...words], { ...unitVariables(this.#units, unit), ...variables });
  }

  /** Creates the job that `setup` would. @param {Application} application */
  async #createJob({ name }) {
    writeFileSync(`${name}.yaml`, `{name: ${name}, consistency: exclusive}`);
    await until(`the job ${name}`, async () => !(await this.#command("job", "apply", `${name}.yaml`)).error);
  }

  /** @param {Server} server */
  #task(server) {
    const task = this.#tasks.get(server);
    if (!task) throw new Error(`${server.name} was never started`);
    return task;
  }

  /** The last memory of an application without a store is lost, and an exit code has to say so. */
  async #stopAllTasks() {
    const tasksOf = (/** @type {boolean} */ isOnlyInMemory) =>
      [...this.#tasks].filter(([it]) => !!it.application.isOnlyInMemory === isOnlyInMemory).map(([, task]) => task);
    const [codes] = await Promise.all([Promise.all(tasksOf(true).map((it) => it.stop())), this.#stop(tasksOf(false))]);
    if (codes.length > 0 && Math.max(...codes.map(Number)) !== 1) {
      this.misses.push(`the tasks without a store ended with ${codes.join(", ")} after SIGTERM`);
    }
  }

  #stopProxies() {
    return this.#stop([...this.#proxies.values()], this.proxyStopSignal);
  }

  /**
   * @param {Process[]} processes
   * @param {NodeJS.Signals} signal
   */
  async #stop(processes, signal = "SIGTERM") {
    const codes = await Promise.all(processes.map((it) => it.stop(signal)));
    for (const [index, code] of codes.entries()) {
      if (code !== 0) this.misses.push(`${processes[index].name} ended with ${code} after ${signal}`);
    }
  }

  /** @param {string[]} words */
  async #demand(...words) {
    const { error, output } = await waitFor(words.join(" "), this.#command(...words));
    if (error) this.misses.push(`${error.message} ${output}`);
  }

  /** @param {string[]} words */
  async #runOrThrow(...words) {
    const { error, output } = await waitFor(words.join(" "), this.#command(...words));
    if (error) throw error;
    return output;
  }

  /**
   * @param {string[]} words
   * @returns {Promise<{error: Error | null, output: string}>}
   */
  #command(...words) {
    const store = words[0] === "store" ? { MANDOLINE_STORE: this.#storeUrl } : {};
    const env = { ...ENVIRONMENT, MANDOLINE_ASSIGNERS: ASSIGNERS, ...store, ...this.credentials("operators") };
    return new Promise((resolve) => {
      execFile(this.#program, words, { env }, (error, output) => resolve({ error, output }));
    });
  }
}

/**
 * @param {string} name
 * @param {number} port
 */
function untilReady(name, port) {
  return until(`${name} to be ready`, async () => (await fetch(`http://127.0.0.1:${port + PORT_OFFSET}/readyz`)).ok);
}
