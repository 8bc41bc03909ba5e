// The tasks of a job: their table, and their load over time.

import { element, length, number, orUnknown, percent, section, setText, Table, time } from "./elements.js";
import { drawBars, drawLines, LineLegend } from "./load_charts.js";
import { listReasons, slices } from "./moves.js";

/**
 * @typedef {import("./connection.js").Job} Job
 * @typedef {import("./connection.js").Task} Task
 */

/** With more tasks, the table would push everything else off the screen. A chart then shows them all. */
const ROWS_MAX = 10;
/** The chart of the load over time spans between these, depending on how much is known. */
const SPAN_MIN_MS = 60_000;
const SPAN_MAX_MS = 30 * 60_000;

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const byName = new Intl.Collator("en", { numeric: true }).compare;

export class TaskList {
  constructor() {
    this.sentence = element("p");
    this.table = new Table("", ["Task", "State", "Of the mean load#", "Load per second#", "Keys#"]);
    this.table.element.setAttribute("aria-label", "The tasks and their load");
    this.omitted = element("p");
    this.bars = element("canvas", { class: "bars", role: "img", "aria-label": "Each task's load", hidden: "" });
    this.places = new Table("The busiest tasks", ["Task", "Address", "Zone", "Revision", "Age#", "Slices#", "Store"]);
    const places = element(
      "details",
      {},
      element("summary", {}, "Addresses, versions and stores"),
      this.places.element,
    );
    this.element = section("Tasks", {}, this.sentence, this.table.element, this.omitted, this.bars, places);
  }

  /**
   * @param {Job} job
   * @param {number} now
   */
  update(job, now) {
    setText(this.sentence, describeBalance(job));
    const isComplete = job.tasks <= ROWS_MAX;
    const rows = isComplete ? [...job.busiest].sort((a, b) => byName(a.name, b.name)) : mostRelevant(job);
    const most = Math.max(job.curve[0] ?? 0, 1);
    const noRatio = job.load === null ? "unknown" : "no load";
    this.table.update(
      rows.map((task) => [
        task.name,
        taskState(task),
        task.of_mean === null ? noRatio : { text: percent(task.of_mean), bar: task.of_mean / most },
        orUnknown(task.load),
        percent(task.keys),
      ]),
    );
    this.table.element.hidden = rows.length === 0;
    this.omitted.hidden = isComplete;
    setText(this.omitted, "The table has the tasks that fail, drain or reload, and then the busiest.");
    this.bars.hidden = isComplete || job.curve.length === 0;
    this.places.update(
      job.busiest.map((task) => [
        task.name,
        task.address,
        task.zone ?? "",
        task.revision ?? "",
        task.began ? length(Math.max(now - task.began, 0) / 1_000) : "unknown",
        number(task.slices),
        task.store?.text ?? "",
      ]),
    );
  }

  /** @param {Job} job */
  draw(job) {
    drawBars(this.bars, job.curve, { caption: "all tasks, the busiest first", ceiling: job.ceiling });
  }
}

/** Returns the tasks that fail, drain or reload, and then the busiest ones.
 * @param {Job} job
 */
function mostRelevant(job) {
  const notable = job.notable;
  const others = job.busiest.filter((task) => !notable.some(({ session }) => session === task.session));
  return [...notable, ...others].slice(0, ROWS_MAX);
}

/** @param {Job} job */
function describeBalance(job) {
  if (job.tasks === 0) return "The job has no tasks.";
  if (job.load === null) return "The load is unknown, because no leader answers.";

  const sentences = [];
  if (job.curve.length === 0) {
    sentences.push("There is no load, so the balancer evens out the keys.");
  } else {
    sentences.push(`${job.busiest[0].name} is the busiest task, with ${percent(job.curve[0])} of the mean.`);
    if (job.idlest) sentences.push(`${job.idlest.name} has the least, ${percent(job.idlest.of_mean ?? 0)}.`);
    if (job.busiest_now === null) sentences.push("There are too few requests to judge the balance.");
    else if (job.ceiling !== null) sentences.push(`A task above ${percent(job.ceiling)} gives keys away.`);
  }
  if (job.hold) sentences.push(`The load is not being evened out: ${job.hold}.`);
  if (job.next_moves) {
    const reasons = job.next_reasons ? `: ${listReasons(job.next_reasons)}` : "";
    sentences.push(`The next round moves ${slices(job.next_moves)}${reasons}.`);
  }
  return sentences.join(" ");
}

/** A problem must not hide a drain, or the task would look safe to stop.
 * @param {Task} task
 */
function taskState(task) {
  if (task.load === null) return { text: "unknown", mark: "bad" };
  const change = describeChange(task);
  // A leader of 0.1.1 names no fault.
  const problem = task.fault ?? (task.connected ? task.limited : "not connected");
  if (problem) return { text: change ? `${change}; ${problem}` : problem, mark: "bad" };
  if (change) return { text: change, mark: "changing" };
  return "serving";
}

/** @param {Task} task */
function describeChange(task) {
  if (task.drained) return "drained";
  if (task.draining) return task.slices > 0 ? `draining: ${slices(task.slices)} left` : "draining";
  if (typeof task.reloaded_share !== "number") return "";
  return `reloading: ${percent(task.reloaded_share)} of its keys at the new server`;
}

/** The load of each task over time. The leader has a sample for each ten seconds, and an open page adds one with
 * each update. */
export class LoadHistory {
  /** The loads by task name, by time.
   * @type {Map<number, Record<string, number>>} */
  #samples = new Map();

  constructor() {
    this.canvas = element("canvas", { class: "lines", role: "img", "aria-label": "Each task's load over time" });
    this.legend = new LineLegend();
    this.element = section("Load over time", {}, this.canvas, this.legend.element);
  }

  /**
   * @param {Job} job
   * @param {number} now
   */
  update(job, now) {
    for (const [at, loads] of job.task_loads) this.#samples.set(at, loads);
    // Samples after `now` come from a leader whose clock was ahead.
    for (const at of this.#samples.keys())
      if (at < now - SPAN_MAX_MS || at > now + SPAN_MIN_MS) this.#samples.delete(at);
  }

  draw() {
    const samples = [...this.#samples].sort(([a], [b]) => a - b);
    /** @type {Map<string, import("./load_charts.js").Line>} */
    const byTask = new Map();
    let most = 1;
    for (const [position, [at, loads]] of samples.entries()) {
      for (const [name, load] of Object.entries(loads)) {
        const line = byTask.get(name) ?? { name, points: [] };
        line.points[position] = [at, load];
        byTask.set(name, line);
        most = Math.max(most, load);
      }
    }

    const lines = [...byTask.values()].sort((a, b) => byName(a.name, b.name));
    const to = samples.at(-1)?.[0] ?? Date.now();
    const from = Math.min(samples[0]?.[0] ?? to, to - SPAN_MIN_MS);
    this.legend.update(lines);
    drawLines(this.canvas, lines, {
      x: { from, to, label: time },
      y: { name: "load per second", most, label: compact.format },
    });
  }
}
