// What the server knows about one key.

import { RequestLog } from "./requests.js";
import { packState } from "./state.js";

/** @import { Lifecycle } from "./lifecycle.js" */
/** @import { State } from "./state.js" */
/** @import { Versions } from "./versions.js" */

/**
 * Each PUT of the gate makes a new entry.
 * @template T
 */
export class Entry {
  /** @type {Promise<T> | undefined} */
  loading;
  /** The last GET has seen the key busy, so the gate's copy may lack the work's result. */
  wasBusy = false;
  /**
   * The running call of `alarm`. It may outlast the gate's wait, and then a retry must not start another.
   * @type {Promise<void> | undefined}
   */
  ringing;
  /** @type {Versions<T> | undefined} */
  versions;
  /** Counts the objects that were dropped, because the next one may repeat their versions. */
  #generation = 0;
  /** Whether the object is from a PUT, so that a version with another lifecycle may have written it. */
  #isImported;
  #lifecycle;

  /**
   * @param {Lifecycle<T>} lifecycle
   * @param {string} [mark]
   * @param {State<T>} state
   */
  constructor(lifecycle, mark, state = { requests: new RequestLog() }) {
    this.#lifecycle = lifecycle;
    /**
     * The gate sends a mark with each PUT, and accepts only state and responses that come back with it. An
     * entry that a request has made has no mark, so its fresh object cannot replace the real state.
     * A gate of 0.1.1 with `--carry` sends no marks at all, so such an entry still serves requests.
     * @readonly
     */
    this.mark = mark;
    this.object = state.object;
    this.requests = state.requests;
    this.#isImported = state.object !== undefined;
  }

  /**
   * Returns the object. All callers share one load, and one that failed is tried again.
   * @param {string} key
   */
  open(key) {
    if (this.object) return this.object;
    this.loading ??= this.#load(key);
    return this.loading;
  }

  /** The request ids stay, so that a repeat does not change the next object. */
  dropObject() {
    const { object } = this;
    this.object = undefined;
    this.loading = undefined;
    this.#generation++;
    this.#isImported = false;
    if (object) this.#lifecycle.close?.(object);
  }

  isBusy() {
    return Boolean(this.object ? this.#lifecycle.isBusy?.(this.object) : this.loading);
  }

  /** Returns the bytes of the parts that are worth keeping. A key without state has none. */
  pack() {
    return packState(this.#lifecycle, { requests: this.requests, object: this.#keptObject() });
  }

  hasObject() {
    return this.#keptObject() !== undefined;
  }

  /** Returns a text that changes with each change of the state, or nothing for an object without a `version`. */
  tag() {
    const object = this.#keptObject();
    if (!object) return this.requests.isEmpty() ? "no state" : `ids ${this.requests.revision}`;
    if (!this.#lifecycle.version) return undefined;
    return `${this.#generation}-${this.requests.revision}-${this.#lifecycle.version(object)}`;
  }

  /** A key with only request ids may never get another request, so it needs an alarm to delete them. */
  alarmAt() {
    const object = this.#keptObject();
    return object ? this.#lifecycle.alarmAt?.(object) : this.requests.lastForgetAt();
  }

  /** Returns the value of the header `mandoline-alarm`, or nothing if the server has no alarms. */
  alarmText() {
    if (!this.#lifecycle.alarmAt && !this.#lifecycle.rememberRequests) return undefined;
    return this.#hasUnknownAlarm() ? "unknown" : String(this.alarmAt() ?? "none");
  }

  /**
   * Handles the alarm if it is due. A request may have changed the time since the gate has asked for it.
   * @param {import("./lifecycle.js").Request} request
   */
  async ring(request) {
    const isDue = (this.alarmAt() ?? Number.POSITIVE_INFINITY) <= Date.now();
    if (!isDue) return;
    const object = this.#keptObject();
    if (!object) return this.requests.prune(Date.now());
    this.ringing ??= (async () => this.#lifecycle.alarm?.(object, request))().finally(() => {
      this.ringing = undefined;
    });
    await this.ringing;
  }

  /** Returns true if the object may name a time that only a version with `alarmAt` can read. */
  #hasUnknownAlarm() {
    // An object that was empty has left the store, and its next content has to end the alarm of the ids.
    this.#isImported &&= this.hasObject();
    return this.#isImported && !this.#lifecycle.alarmAt;
  }

  /** Only state can have an alarm, so an object with a time is not empty. */
  #keptObject() {
    const { object } = this;
    const isEmpty = object && this.#lifecycle.isEmpty?.(object) && this.#lifecycle.alarmAt?.(object) === undefined;
    return isEmpty ? undefined : object;
  }

  /** @param {string} key */
  async #load(key) {
    const generation = this.#generation;
    try {
      // The wrapper turns a throw into a rejection, so `finally` runs after the caller has set `loading`.
      const object = await (async () => this.#lifecycle.load(key))();
      if (this.#generation !== generation) {
        this.#lifecycle.close?.(object);
        throw new Error("the key was forgotten or removed during its load");
      }
      this.object = object;
      return object;
    } finally {
      if (this.#generation === generation) this.loading = undefined;
    }
  }
}
