// The search for a key: which task has it, and why.

import { ask, reason } from "./connection.js";
import { element, number, section, time } from "./elements.js";
import { moveTable } from "./moves.js";

/**
 * @typedef {{hash: string, slice: string, load: number, share: number, next_task: string, hand_off: string,
 *   loss?: string, waits_for?: string, store?: string,
 *   owners: {task: string, address: string, since: number}[], balancer: string | null, moves: import("./connection.js").Move[]}} Explanation
 */

const dayAndTime = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });
/** An answer costs the leader a plan, so an unchanged job is asked only about once in a round. */
const REFRESH_MS = 10_000;

/** The search for a key, with the answer. It keeps the answer up to date. */
export class KeySearch {
  /** The key whose answer is shown, and when it was asked for.
   * @type {{key: string, at: number} | null} */
  #asked = null;
  /** Changes whenever the answer may have changed. */
  #version = "";
  /** What is wrong with each task that has a fault.
   * @type {Map<string, string | null>} */
  #faults = new Map();

  /**
   * @param {string} job
   * @param {(key: string, hash: string) => void} found
   */
  constructor(job, found) {
    this.job = job;
    this.found = found;
    this.input = element("input", { name: "key", autocomplete: "off", spellcheck: "false", required: "" });
    const form = element("form", {}, element("label", {}, "Key", this.input), element("button", {}, "Explain"));
    this.answer = element("div", { class: "answer", "aria-live": "polite" });
    this.element = section("Where is a key, and why?", { class: "wide" }, form, this.answer);
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.answer.ariaLive = "polite";
      this.#explain(this.input.value);
    });
  }

  /**
   * @param {import("./connection.js").Job} job
   * @param {string} state
   */
  update(job, state) {
    this.#faults = new Map([...job.busiest, ...job.notable].map((task) => [task.name, task.fault]));
    const version = JSON.stringify([job.generation, state, ...this.#faults]);
    const hasChanged = version !== this.#version;
    this.#version = version;
    if (!this.#asked || !(hasChanged || Date.now() - this.#asked.at > REFRESH_MS)) return;
    // A screen reader should read out only the answers that its user has asked for.
    this.answer.ariaLive = "off";
    this.#explain(this.#asked.key);
  }

  /** @param {string} key */
  async #explain(key) {
    const asked = { key, at: Date.now() };
    this.#asked = asked;
    const query = new URLSearchParams({ job: this.job, key });
    const response = await ask(`api/explain?${query}`).catch(() => null);
    /** @type {Explanation | string} */
    const found = response ? await (response.ok ? response.json() : reason(response)) : "this node does not answer";
    // A later question has overtaken this one.
    if (this.#asked !== asked) return;
    if (typeof found === "string") {
      this.answer.replaceChildren(element("p", { class: "bad" }, found));
      return;
    }
    const owner = found.owners.map(({ task, address, since }) => {
      const fault = this.#faults.get(task);
      return `${task} at ${address}${since ? `, since ${dayAndTime.format(since)}` : ""}${fault ? `, but ${fault}` : ""}`;
    });
    /** @type {[string, string][]} */
    const facts = [
      ["Key", key],
      ["Task", owner.join("; ") || "none: no task serves it"],
      ["Balancer", found.balancer ?? "unknown: the cluster has no leader that answers"],
      ["Load", `${number(found.load)} per second, ${number(found.share * 100)} % of the job`],
      ["Hash and slice", `${found.hash} in ${found.slice}`],
    ];
    if (found.next_task) facts.splice(2, 0, ["Next task", `${found.next_task} (${found.hand_off})`]);
    if (found.waits_for) facts.push(["Its task waits for", found.waits_for]);
    if (found.store) facts.push(["Store", found.store]);
    if (found.loss) facts.push(["Loss", found.loss]);
    facts.push(["As of", time(asked.at)]);
    const list = facts.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]);
    const story =
      found.moves.length > 0
        ? moveTable("Moves of this slice, newest first", found.moves, false)
        : element("p", {}, "No move of this slice is recorded.");
    this.answer.replaceChildren(element("dl", {}, ...list), story);
    this.found(key, found.hash);
  }
}
