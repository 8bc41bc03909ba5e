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
    this.state = new AdviceList("State");
    this.alarms = new AlarmList();
    this.deploys = new AdviceList("Deploys");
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
    this.search = new KeySearch(name, (key, hash) => this.history.heat.mark(key, hash));
    this.elements = [
      element("div", { class: "heading" }, element("h1", {}, `Job ${name}`), this.facts),
      this.state.element,
      this.alarms.element,
      this.deploys.element,
      this.incidents.element,
      this.pauses.element,
      this.tasks.element,
      this.loads.element,
      this.hotKeys.element,
      this.moves.element,
      this.hints.element,
      this.goneSection,
      this.search.element,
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

    const state = jobState(data.jobs.find(({ name }) => name === this.name));
    const { text, why, advice, mark } = state;
    this.#updateFacts(job, state);
    this.state.update(why ? [{ name: text, what: why, advice, is_bad: mark === "bad" }] : []);
    const more = { name: `${job.deploys_omitted} more`, what: "`mandoline status` lists them", advice: "" };
    this.deploys.update([...(job.deploys ?? []), ...(job.deploys_omitted ? [more] : [])]);
    this.alarms.update(data.alarms.filter(concernsJob));
    this.incidents.update(job.incidents);
    this.pauses.update(data.pauses.filter(concernsJob));
    this.tasks.update(job, data.at);
    this.loads.update(job, data.at);
    this.hotKeys.update(job);
    this.search.update(job, text);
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
   * @param {{text: string, mark: string}} state
   */
  #updateFacts(job, state) {
    const facts = {
      State: state.text,
      "Load per second": orUnknown(job.load),
      Tasks: number(job.tasks),
      Slices: number(job.slices),
      "Proxies and callers": orUnknown(job.callers),
    };
    for (const [index, [name, value]] of Object.entries(facts).entries()) {
      const fact = this.facts.children[index];
      if (fact) setText(/** @type {Element} */ (fact.lastElementChild), value);
      else this.facts.append(element("div", {}, element("dt", {}, name), element("dd", {}, value)));
    }
    this.facts.querySelector("dd")?.setAttribute("class", state.mark);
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

  /** @param {Job} job */
  update(job) {
    const keys = job.hot;
    const loads = new Map(job.busiest.map((task) => [task.name, task.load ?? 0]));
    /** @param {import("./connection.js").HotKey} key */
    const isRising = ({ load, tasks }) => load > tasks.reduce((sum, task) => sum + (loads.get(task) ?? load), 0);
    this.table.element.hidden = keys.length === 0;
    this.table.update(
      keys.map((hot) => [
        { text: hot.key, mark: "key" },
        { text: percent(hot.share), bar: hot.share / (keys[0].share || 1) },
        isRising(hot) ? `${number(hot.load)} *` : number(hot.load),
        hot.tasks.join(", "),
      ]),
    );
    const hasHash = keys.some(({ key }) => /^@[0-9a-f]{16}$/.test(key));
    const hashes =
      "A key with @ is shown by its hash: it may be a secret, such as a cookie, or its name is not known yet.";
    const rising = "* is from the newest report, whereas the load of its task is an average that has yet to catch up.";
    const none = job.load === null ? "Unknown, because there is no leader." : "No key has a notable share of the load.";
    const remarks = [keys.length === 0 && none, hasHash && hashes, keys.some(isRising) && rising];
    setText(this.remark, remarks.filter(Boolean).join(" "));
  }
}

/** A list of findings, such as incidents, each with what to do. It is hidden while it is empty. */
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
    for (const [index, { name, what, advice, seconds, is_bad }] of entries.entries()) {
      const item =
        this.list.children[index] ?? this.list.appendChild(element("li", {}, element("strong"), element("span")));
      const [heading, text] = Array.from(item.children);
      const ago = typeof seconds === "number" ? ` (${length(seconds)} ago)` : "";
      heading.className = is_bad ? "bad" : "";
      setText(heading, name);
      setText(text, `: ${what}${ago}.${advice ? ` What to do: ${advice}.` : ""}`);
    }
  }
}
