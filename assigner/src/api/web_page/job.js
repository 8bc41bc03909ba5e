// A job: its load over keys and time, its tasks and moves, and the search for a key.

import { drawBusiest, drawCurve, drawMarks, HeatMap, reasonColour } from "./charts.js";
import { ask, reason } from "./connection.js";
import { element, length, minuteText, number, orUnknown, section, setText, Table } from "./elements.js";
import { inWords, listReasons, moveTable, RoundList, slices } from "./moves.js";
import { AlarmList, jobState } from "./overview.js";

/**
 * @typedef {import("./connection.js").ClusterData} ClusterData
 * @typedef {{hash: string, slice: string, load: number, share: number, next_task: string, hand_off: string,
 *   loss?: string, waits_for?: string, store?: string,
 *   owners: {task: string, address: string, since: number}[], balancer: string | null, moves: import("./connection.js").Move[]}} Explanation
 */

/** The search for a key, with the answer. */
class KeySearch {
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

export class JobView {
  /** @param {string} name */
  constructor(name) {
    this.name = name;
    this.alarms = new AlarmList();
    this.facts = element("dl", { class: "facts" });
    this.search = new KeySearch(name, (key, hash) => this.heat.mark(key, hash));
    const output = element("output", { id: "heat-cell" });
    const scale = element("canvas", { class: "scale", role: "img", "aria-label": "Colours, from no load to the most" });
    this.most = element("span");
    this.since = element("span");
    this.gap = element("li", { hidden: "" }, element("span", { class: "gap" }), this.since);
    const canvas = element("canvas", { class: "heat", role: "img", tabindex: "0", "aria-describedby": "heat-cell" });
    canvas.setAttribute("aria-label", "Load over keys and time: use the arrow keys to read its cells");
    this.heat = new HeatMap(canvas, output, scale);
    this.marks = element("canvas", { class: "marks", role: "img", "aria-label": "Moves over time" });
    this.legend = element("ul", { class: "legend" });
    this.curve = element("canvas", { class: "curve", role: "img" });
    this.band = element("p");
    this.tasks = new Table("Busiest tasks", ["Task", "State", "Of the mean#", "Load per second#", "Keys#", "Slices#"]);
    this.places = new Table("The same tasks", ["Task", "Address", "Zone", "Revision", "Age#"]);
    const places = element("details", {}, element("summary", {}, "Addresses and versions"), this.places.element);
    this.busiest = element("canvas", { class: "busiest", role: "img" });
    /** The load of the busiest task over the mean, by minute.
     * @type {Map<number, number>} */
    this.busiestByMinute = new Map();
    this.hot = new Table("The keys with the most load", ["Key", "Of the load#", "Load per second#", "Tasks"]);
    this.hotSection = section("Hot keys", { class: "wide", hidden: "" }, this.hot.element);
    this.incidents = element("ul");
    this.incidentSection = section("Incidents", { class: "wide", hidden: "" }, this.incidents);
    this.gone = new Table("Within the last 15 minutes", ["Task", "Why", "Ago#"]);
    this.goneSection = section("Tasks that went away", { class: "wide", hidden: "" }, this.gone.element);
    this.hints = element("ul");
    this.hintSection = section("Hints", { class: "wide", hidden: "" }, this.hints);
    this.rounds = new RoundList(name);
    this.elements = [
      element("h1", {}, `Job ${name}`),
      this.facts,
      this.alarms.element,
      this.incidentSection,
      this.hintSection,
      this.search.element,
      section(
        "Load over keys and time",
        { class: "wide" },
        canvas,
        element("ul", { class: "legend" }, element("li", {}, "0 ", scale, " ", this.most), this.gap),
        output,
        this.marks,
        this.legend,
      ),
      section("Load of the tasks", { class: "wide" }, this.curve, this.band, this.busiest, this.tasks.element, places),
      this.goneSection,
      this.hotSection,
      this.rounds.element,
    ];
    new ResizeObserver(() => this.#draw()).observe(canvas);
  }

  /** @param {ClusterData} data */
  update(data) {
    const job = data.job;
    if (job?.name !== this.name) return;
    this.job = job;
    this.minute = Math.floor(data.at / 60_000);
    this.alarms.update(data.alarms.filter((alarm) => alarm.job === this.name || !alarm.job));
    this.#updateFacts(
      job,
      data.jobs.find((line) => line.name === this.name),
    );
    this.heat.update(job.heat, job.now, this.minute);
    this.#updateScale();
    this.tasks.update(
      job.busiest.map((task) => [
        task.name,
        taskState(task),
        task.of_mean === null ? "unknown" : percent(task.of_mean),
        orUnknown(task.load),
        task.keys === undefined ? "unknown" : percent(task.keys),
        number(task.slices),
      ]),
    );
    this.places.update(
      job.busiest.map(({ name, address, zone, revision, began }) => [
        name,
        address,
        zone ?? "",
        revision ?? "",
        began ? length(Math.max(data.at - began, 0) / 1_000) : "unknown",
      ]),
    );
    const gone = job.gone ?? [];
    this.goneSection.hidden = gone.length === 0;
    this.gone.update(gone.map(({ name, why, at }) => [name, why, length(Math.max(data.at - at, 0) / 1_000)]));
    const hot = job.hot ?? [];
    this.hotSection.hidden = hot.length === 0;
    this.hot.update(hot.map(({ key, share, load, tasks }) => [key, percent(share), number(load), tasks.join(", ")]));
    this.#updateAdvice(this.incidentSection, this.incidents, job.incidents ?? []);
    this.#updateAdvice(this.hintSection, this.hints, job.hints ?? []);
    this.#updateBusiest(job, this.minute);
    this.rounds.update(job.rounds ?? [], job.moves);
    this.#draw();
  }

  /**
   * @param {HTMLElement} area
   * @param {HTMLElement} list
   * @param {import("./connection.js").Hint[]} entries
   */
  #updateAdvice(area, list, entries) {
    area.hidden = entries.length === 0;
    while (list.children.length > entries.length) list.lastElementChild?.remove();
    for (const [index, { name, what, advice }] of entries.entries()) {
      const item = list.children[index] ?? list.appendChild(element("li"));
      setText(item, `${name}: ${what}. What to do: ${advice}`);
    }
  }

  /**
   * @param {import("./connection.js").Job} job
   * @param {number} now
   */
  #updateBusiest(job, now) {
    const ratios = this.busiestByMinute;
    for (const [minute, , ratio] of job.heat) if (ratio) ratios.set(minute, ratio);
    if (job.busiest_now) ratios.set(now, job.busiest_now);
    for (const minute of ratios.keys()) if (minute < this.heat.axis.start) ratios.delete(minute);
    this.busiest.hidden = ratios.size === 0;
    const most = percent(Math.max(...ratios.values(), 1));
    this.busiest.setAttribute("aria-label", `The busiest task over time, with at most ${most} of the mean load`);
  }

  /** Says what the colours mean, and why a part has none. */
  #updateScale() {
    setText(this.most, `${number(this.heat.most)} per second`);
    const since = this.heat.recordedSince();
    this.gap.hidden = since === null;
    if (since !== null) setText(this.since, `no data before ${minuteText(since)}: the job or the leader is new`);
  }

  /**
   * @param {NonNullable<ClusterData["job"]>} job
   * @param {import("./connection.js").JobLine} [line]
   */
  #updateFacts(job, line) {
    const facts = {
      State: line ? jobState(line).text : "unknown",
      "Load per second": number(job.load),
      Tasks: number(job.tasks),
      Slices: number(job.slices),
      "Proxies and callers": orUnknown(job.callers ?? null),
    };
    for (const [index, [name, value]] of Object.entries(facts).entries()) {
      const fact = this.facts.children[index];
      if (fact) setText(/** @type {Element} */ (fact.lastElementChild), value);
      else this.facts.append(element("div", {}, element("dt", {}, name), element("dd", {}, value)));
    }
    this.curve.hidden = job.curve.length === 0;
    if (this.curve.hidden) {
      setText(this.band, job.tasks === 0 ? "The job has no tasks." : "The load is unknown: no leader answers.");
      return;
    }
    const most = job.curve[0];
    const busiest = job.load === 0 ? "There is no load, so keys count. The task with the most" : "The busiest task";
    const mean = job.load === 0 ? "mean" : "mean load";
    const limit = job.ceiling === null ? "" : ` A task above ${number(job.ceiling * 100)} % gives slices away.`;
    const hold = job.hold ? ` Load is not evened out: ${job.hold}.` : "";
    const idlest = job.idlest ? ` ${job.idlest.name} has the least, ${percent(job.idlest.of_mean ?? 0)}.` : "";
    setText(this.band, `${busiest} has ${percent(most)} of the ${mean}.${idlest}${limit}${hold}${nextRound(job)}`);
    this.curve.setAttribute("aria-label", `Load of ${job.tasks} tasks, from ${number(most * 100)} % of the mean`);
  }

  #draw() {
    if (!this.job) return;
    this.heat.draw();
    const marks = this.job.move_marks;
    const reasons = [...new Set(marks.map(([, reason]) => reason))].sort();
    drawMarks(this.marks, marks, reasons, this.heat.axis);
    drawBusiest(this.busiest, this.busiestByMinute, this.heat.axis);
    const names = this.job.busiest.map((task) => task.name);
    drawCurve(this.curve, this.job.curve, this.job.ceiling, names);
    if (this.legend.dataset.reasons === reasons.join()) return;
    this.legend.dataset.reasons = reasons.join();
    this.legend.replaceChildren(
      ...reasons.map((reason) => element("li", {}, swatch(reasonColour(reasons, reason)), inWords(reason))),
    );
  }
}

/** @param {number} share */
const percent = (share) => `${number(share * 100)} %`;

/** @param {import("./connection.js").Job} job */
function nextRound({ hold, next_moves: moves, next_reasons: reasons }) {
  if (!moves) return moves === null || hold ? "" : " The next round moves nothing.";
  return ` The next round moves ${slices(moves)}${reasons ? `: ${listReasons(reasons)}` : ""}.`;
}

/** @param {import("./connection.js").Task} task */
function taskState(task) {
  if (!task.connected) return { text: "not connected", mark: "bad" };
  if (task.store?.is_failing) return { text: `store: ${task.store.text}`, mark: "bad" };
  if (task.limited) return { text: task.limited, mark: "bad" };
  if (task.avoided_by > 0) return { text: `fails for ${task.avoided_by} callers`, mark: "bad" };
  const phase = task.draining ? "draining" : "serving";
  return task.store ? `${phase}; store: ${task.store.text}` : phase;
}

/** A small square. A style attribute would need permission from the page's security policy.
 * @param {string} colour
 */
function swatch(colour) {
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  svg.setAttribute("aria-hidden", "true");
  svg.setAttribute("viewBox", "0 0 1 1");
  const square = document.createElementNS("http://www.w3.org/2000/svg", "rect");
  for (const [name, value] of Object.entries({ width: "1", height: "1", fill: colour })) {
    square.setAttribute(name, value);
  }
  svg.append(square);
  return svg;
}
