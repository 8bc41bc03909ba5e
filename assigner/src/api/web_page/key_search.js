// The search for a key: which task has it, and why.

import { ask, reason } from "./connection.js";
import { element, length, number, section } from "./elements.js";
import { moveTable } from "./moves.js";

/**
 * @typedef {{hash: string, slice: string, load: number, share: number, next_task: string, hand_off: string,
 *   loss?: string, waits_for?: string, store?: string,
 *   owners: {task: string, address: string, since: number}[], balancer: string | null, moves: import("./connection.js").Move[]}} Explanation
 */

/** The search for a key, with the answer. */
export class KeySearch {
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
      this.#explain(this.input.value);
    });
  }

  /** @param {string} key */
  async #explain(key) {
    const query = new URLSearchParams({ job: this.job, key });
    const response = await ask(`api/explain?${query}`).catch(() => null);
    if (!response?.ok) {
      const why = response ? await reason(response) : "this node does not answer";
      this.answer.replaceChildren(element("p", { class: "bad" }, why));
      return;
    }
    /** @type {Explanation} */
    const found = await response.json();
    const owner = found.owners.map(({ task, address, since }) => {
      const ago = since ? `, since ${length((Date.now() - since) / 1_000)}` : "";
      return `${task} at ${address}${ago}`;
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
    const list = facts.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]);
    const story =
      found.moves.length > 0
        ? moveTable("Moves of this slice, newest first", found.moves, false)
        : element("p", {}, "No move of this slice is recorded.");
    this.answer.replaceChildren(element("dl", {}, ...list), story);
    this.found(key, found.hash);
  }
}
