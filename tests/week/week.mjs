// The applications with their servers and clients, and the course of one step.

import { Client, KEYS } from "./client.mjs";
import { until } from "./harness.mjs";
import { Outage } from "./outage.mjs";
import { Store } from "./store.mjs";

/**
 * @import { Event } from "./client.mjs"
 * @import { Postgres } from "./postgres.mjs"
 * @import { Application, Router, Server, Step } from "./types.js"
 * @typedef {{step: string, began: Date, seconds: number, events: Event[], misses: string[]}} Outcome
 */

export class Week {
  store = new Store();
  /** The times in which the whole service is stopped. */
  outage = new Outage();
  allowsLongAnswers = true;
  /** The events of the current step. @type {Event[]} */
  events = [];
  /** The clients that may suffer in the current step. @type {Set<Client>} */
  victims = new Set();
  /** @type {Server[]} */
  servers = [];

  /**
   * @param {Router} router
   * @param {Application[]} applications
   * @param {object} settings
   * @param {Postgres} [settings.postgres] the database of the stored applications
   * @param {number} [settings.longAnswerSeconds] replaces the time that each chat chooses for itself
   */
  constructor(router, applications, { postgres, longAnswerSeconds }) {
    this.router = router;
    this.postgres = postgres;
    this.longAnswerSeconds = longAnswerSeconds;
    this.applications = applications;
    this.clients = applications.flatMap((it) => KEYS.map((_, number) => new Client(this, it, number)));
  }

  /** Starts two servers of each application, and the traffic. */
  async start() {
    for (const application of this.applications) {
      this.addServer(application);
      this.addServer(application);
    }
    await this.postgres?.create();
    await this.router.start(this.servers);
    for (const client of this.clients) void client.run();
    await this.#audit();
  }

  /**
   * @param {Step} step
   * @returns {Promise<Outcome>}
   */
  async take(step) {
    const [began, beganAt] = [new Date(), performance.now()];
    this.victims.clear();
    this.allowsLongAnswers = !step.hasOnlyShortAnswers;
    if (step.hasOnlyShortAnswers) {
      await until("the end of the long answers", () => !this.clients.some((it) => it.isInLongAnswer));
    }
    await step.run(this);
    await this.#audit();
    await step.check?.(this);
    await this.router.checkStoredKeys?.();
    const events = this.events.splice(0);
    const misses = [...events.filter((it) => this.#isMiss(step, it)).map(describe), ...this.router.misses.splice(0)];
    return { step: step.name, began, seconds: (performance.now() - beganAt) / 1000, events, misses };
  }

  /** Shows that the zeros of the stored applications mean something: the audit has to notice a deleted key. */
  async proveAudit() {
    // An odd number has no long answers, which a deletion would cut.
    const clients = this.clients.filter((it) => it.application.isStored && it.number === 1);
    const prove = async (/** @type {Client} */ client) => {
      const { application, key } = client;
      await (application.erase?.(client) ?? this.router.deleteKey?.(application, key));
      await client.audit();
      const hasLost = this.events.some((it) => it.client === client && it.kind === "lost");
      if (!hasLost) throw new Error(`the audit saw no loss after the deletion of ${key} of ${application.name}`);
    };
    await Promise.all(clients.map(prove));
  }

  /**
   * Gives an application one more server, which is not started yet.
   * @param {Application} application
   */
  addServer(application) {
    const number = this.serversOf(application).length;
    const port = application.port + 1 + number;
    const STORE = this.store.createFolder(application.name);
    const variables = { ...application.variables, HOST: "127.0.0.1", PORT: String(port), STORE };
    const server = { application, name: `${application.name}-${number}`, port, variables };
    this.servers.push(server);
    return server;
  }

  /** @param {Application} application */
  serversOf(application) {
    return this.servers.filter((server) => server.application === application);
  }

  /**
   * Does something to all applications at the same time.
   * @param {(servers: Server[], application: Application) => Promise<void>} work
   */
  async forEachApplication(work) {
    await Promise.all(this.applications.map((application) => work(this.serversOf(application), application)));
  }

  /**
   * Lets the clients of some keys suffer in the current step.
   * @param {Application} application
   * @param {string[]} keys
   */
  addVictims(application, keys) {
    for (const client of this.clients) {
      if (client.application === application && keys.includes(client.key)) this.victims.add(client);
    }
  }

  async #audit() {
    await Promise.all(this.clients.map((client) => client.audit()));
  }

  /**
   * @param {Step} step
   * @param {Event} event
   */
  #isMiss(step, { kind, client, isSilent }) {
    if (kind === "lost" && client.application.isStored) return true;
    const mustLose = kind === "lost" && step.stopsAllServers && client.application.isOnlyInMemory;
    const mayBreak = kind !== "lost" && step.breaksBackhaul && this.router.hasBackhaul;
    const isExcused = mustLose || mayBreak || this.victims.has(client);
    return isSilent || (["failed", "cut", "lost"].includes(kind) && !isExcused);
  }
}

/** @param {Event} event */
function describe({ at, client, kind, detail }) {
  return `${at.toISOString()} ${client.key} of ${client.application.name}: ${kind}: ${detail}`;
}
