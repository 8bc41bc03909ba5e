// The user of one key: the writes that the service has acknowledged, and all that went wrong.

import { setTimeout as sleep } from "node:timers/promises";
import { until } from "./harness.mjs";

/**
 * @typedef {"written" | "failed" | "cut" | "lost" | "reconnected" | "unavailable"} Kind
 * @typedef {{client: Client, kind: Kind, at: Date, detail: string, isSilent?: boolean}} Event
 */

export class Client {
  isInLongAnswer = false;
  /** Acknowledged writes that the latest audit did not find. @type {Set<string>} */
  missing = new Set();
  /** @type {string[]} */
  #acknowledged = [];
  /** Each write counts as lost only once. @type {Set<string>} */
  #lost = new Set();
  #servedAt = Number.NEGATIVE_INFINITY;
  #writes = 0;

  /**
   * @param {import("./week.mjs").Week} week
   * @param {import("./types.js").Application} application
   * @param {number} number
   */
  constructor(week, application, number) {
    this.week = week;
    this.application = application;
    this.number = number;
    this.key = keyName(number);
    this.address = `127.0.0.1:${application.port}`;
  }

  async run() {
    for (;;) {
      await this.pause();
      await this.application.visit(this);
    }
  }

  /** Keeps the traffic light. The jitter keeps the clients out of step. */
  pause() {
    return sleep(1000 + Math.random() * 1000);
  }

  nextWrite() {
    return `write-${++this.#writes}`;
  }

  /** @param {string} write */
  acknowledged(write) {
    this.#acknowledged.push(write);
    this.served();
    this.#record("written", write);
  }

  /** A part of an answer has arrived. */
  served() {
    this.#servedAt = performance.now();
  }

  /**
   * A request got an error in place of its answer. That is no failure if the service was stopped.
   * @param {number} beganAt
   * @param {string} detail
   */
  failed(beganAt, detail, outage = this.week.outage) {
    this.#record(outage.overlaps(beganAt) ? "unavailable" : "failed", detail);
  }

  /**
   * An answer began, but lacks its end. The cut is silent if HTTP showed no error.
   * @param {{isSilent: boolean}} how
   */
  cut({ isSilent }) {
    this.#record("cut", isSilent ? "it ended like a whole answer" : "it broke off", isSilent);
  }

  /**
   * The key was served with an older state. No fault excuses that.
   * @param {string} detail
   */
  wentBack(detail) {
    this.#record("lost", detail, true);
  }

  /** A socket or a session has ended, and the client opens another. */
  reconnected() {
    this.#record("reconnected", "");
  }

  /** Waits until the service works for this key, and then looks for each acknowledged write. */
  async audit() {
    const [beganAt, name] = [performance.now(), `${this.key} of ${this.application.name}`];
    await until(`an answer for ${name}`, () => this.#servedAt > beganAt);
    const expected = [...this.#acknowledged];
    const found = new Set(await until(`a read of ${name}`, () => this.application.read(this)));
    this.missing = new Set(expected.filter((write) => !found.has(write)));
    for (const write of this.missing) {
      if (!this.#lost.has(write)) this.#record("lost", write);
      this.#lost.add(write);
    }
  }

  /**
   * @param {Kind} kind
   * @param {string} detail
   */
  #record(kind, detail, isSilent = false) {
    this.week.events.push({ client: this, kind, at: new Date(), detail, isSilent });
  }
}

/** @param {number} number */
const keyName = (number) => `key-${number}`;

/** The keys of each application: enough that every server has some, and few enough to be cheap. */
export const KEYS = Array.from({ length: 24 }, (_, number) => keyName(number));
