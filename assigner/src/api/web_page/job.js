// The page of a job. What an operator needs first comes first: alarms, tasks, hot keys and moves. Hashes come last.

import { element, length, number, orUnknown, percent, section, setText, Table } from "./elements.js";
import { JobHistory } from "./history.js";
import { KeySearch } from "./key_search.js";
import { MoveList } from "./moves.js";
import { AlarmList, jobState, PauseList } from "./overview.js";
import { LoadHistory, TaskList } from "./tasks.js";

/**
 * @typedef {import("./connection.js").ClusterData} ClusterData
 * @typedef {import("./connection.js").Job} Job
 */

export class JobView {
  /** @param {string} name */
  constructor(name) {
    this.name = name;
    this.facts = element("dl", { class: "facts" });
    this.alarms = new AlarmList();
    this.incidents = new AdviceList("Incidents");
    this.pauses = new PauseList();
    this.tasks = new TaskList();
    this.loads = new LoadHistory();
    this.hotKeys = new HotKeyList();
    this.moves = new MoveList(name);
    this.hints = new AdviceList("Hints");
    this.gone = new Table("Within the last 15 minutes", ["Task", "Why", "Ago#"]);
    this.goneSection = section("Tasks that went away", { class: "wide", hidden: "" }, this.gone.element);
    this.history = new JobHistory();
    const search = new KeySearch(name, (key, hash) => this.history.heat.mark(key, hash));
    this.elements = [
      element("div", { class: "heading" }, element("h1", {}, `Job ${name}`), this.facts),
      this.alarms.element,
      this.incidents.element,
      this.pauses.element,
      this.tasks.element,
      this.loads.element,
      this.hotKeys.element,
      this.moves.element,
      this.hints.element,
      this.goneSection,
      search.element,
      ...this.history.elements,
    ];
    new ResizeObserver(() => this.#draw()).observe(this.loads.canvas);
  }

  /** @param {ClusterData} data */
  update(data) {
    const job = data.job;
    if (job?.name !== this.name) return;
    this.job = job;
    const concernsJob = (/** @type {{job?: string | null}} */ entry) => entry.job === this.name || !entry.job;

    this.#updateFacts(job, data);
    this.alarms.update(data.alarms.filter(concernsJob));
    this.incidents.update(job.incidents);
    this.pauses.update(data.pauses.filter(concernsJob));
    this.tasks.update(job, data.at);
    this.loads.update(job, data.at);
    this.hotKeys.update(job.hot, data.leader !== null);
    this.moves.update(job);
    this.hints.update(job.hints);
    const gone = job.gone;
    this.goneSection.hidden = gone.length === 0;
    this.gone.update(gone.map(({ name, why, at }) => [name, why, length(Math.max(data.at - at, 0) / 1_000)]));
    this.history.update(job, Math.floor(data.at / 60_000));
    this.#draw();
  }

  /**
   * @param {Job} job
   * @param {ClusterData} data
   */
  #updateFacts(job, data) {
    const line = data.jobs.find(({ name }) => name === this.name);
    const facts = {
      State: line ? jobState(line).text : "unknown",
      "Load per second": number(job.load),
      Tasks: number(job.tasks),
      Slices: number(job.slices),
      "Proxies and callers": orUnknown(job.callers),
    };
    for (const [index, [name, value]] of Object.entries(facts).entries()) {
      const fact = this.facts.children[index];
      if (fact) setText(/** @type {Element} */ (fact.lastElementChild), value);
      else this.facts.append(element("div", {}, element("dt", {}, name), element("dd", {}, value)));
    }
  }

  #draw() {
    if (!this.job) return;
    this.tasks.draw(this.job);
    this.loads.draw();
    this.history.draw(this.job);
  }
}

class HotKeyList {
  constructor() {
    this.table = new Table("", ["Key", "Of the load#", "Load per second#", "Tasks"]);
    this.table.element.setAttribute("aria-label", "The keys with the most load");
    this.remark = element("p");
    this.element = section("Hot keys", {}, this.table.element, this.remark);
  }

  /**
   * @param {import("./connection.js").HotKey[]} keys
   * @param {boolean} hasLeader
   */
  update(keys, hasLeader) {
    this.table.element.hidden = keys.length === 0;
    this.table.update(
      keys.map(({ key, share, load, tasks }) => [
        { text: key, mark: "key" },
        { text: percent(share), bar: share / (keys[0].share || 1) },
        number(load),
        tasks.join(", "),
      ]),
    );
    const hasHash = keys.some(({ key }) => /^@[0-9a-f]{16}$/.test(key));
    const hashes =
      "A key with @ is shown by its hash: it may be a secret, such as a cookie, or its name is not known yet.";
    const none = hasLeader ? "No key has a notable share of the load." : "Unknown, because there is no leader.";
    setText(this.remark, keys.length === 0 ? none : hasHash ? hashes : "");
  }
}

/** A list of incidents or hints, each with what to do. It is hidden while it is empty. */
class AdviceList {
  /** @param {string} title */
  constructor(title) {
    this.list = element("ul");
    this.element = section(title, { class: "wide", hidden: "" }, this.list);
  }

  /** @param {import("./connection.js").Hint[]} entries */
  update(entries) {
    this.element.hidden = entries.length === 0;
    while (this.list.children.length > entries.length) this.list.lastElementChild?.remove();
    for (const [index, { name, what, advice }] of entries.entries()) {
      const item = this.list.children[index] ?? this.list.appendChild(element("li"));
      setText(item, `${name}: ${what}. What to do: ${advice}`);
    }
  }
}
