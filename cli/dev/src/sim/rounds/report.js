// The simulator's report: Mandoline and a ring side by side, with a slider over the rounds.

import { element, percent, section, setText, Table } from "../../../../../assigner/src/api/web_page/elements.js";
import { drawBars, drawLines, LineLegend, lineColour } from "../../../../../assigner/src/api/web_page/load_charts.js";

/**
 * @typedef {{loads: number[], moved: number}} FrameLoads
 * @typedef {{round: number, route: string, what: string, why: string}} FrameMove
 * @typedef {{first_round: number, last_round: number, shown_round: number, tasks: string[], mandoline: FrameLoads,
 *   ring: FrameLoads, events: {round: number, text: string}[], events_omitted: number, moves: FrameMove[],
 *   slices_omitted: number}} Frame
 * @typedef {{title: string, summary: string[], notes: string[], frames: Frame[]}} ReportData
 */

/** Slow enough to follow a bar with the eye. */
const FRAME_MS = 400;

/** @type {ReportData} */
const report = JSON.parse(document.getElementById("data")?.textContent ?? "");
const frames = report.frames;
/** Both sides use one scale in all frames, so that equal heights are equal loads. */
const highestLoad = frames.reduce((most, frame) => Math.max(most, ...frame.mandoline.loads, ...frame.ring.loads), 1.2);

/** The charts of one policy. */
class PolicyPanel {
  /**
   * @param {string} title
   * @param {"mandoline" | "ring"} policy
   */
  constructor(title, policy) {
    this.policy = policy;
    this.lines = taskLines(policy);
    this.busiest = element("p");
    this.moved = element("p");
    this.bars = element("canvas", { class: "bars", role: "img", "aria-label": `${title}: each task's load` });
    this.history = element("canvas", { class: "lines", role: "img", "aria-label": `${title}: the loads over time` });
    const legend = new LineLegend();
    legend.update(this.lines);
    this.element = section(title, {}, this.busiest, this.moved, this.history, legend.element, this.bars);
  }

  /** @param {Frame} frame */
  show(frame) {
    const { loads } = frame[this.policy];
    const busiest = Math.max(...loads);
    setText(this.busiest, busiest > 0 ? `The busiest task has ${percent(busiest)} of the mean load.` : "No requests.");
    setText(this.moved, describeMoved(frame, this.policy));

    const caption = frame.tasks.length > 0 ? `the tasks in round ${frame.shown_round}` : "tasks, the busiest first";
    const colours = frame.tasks.map((name) => lineColour(this.lines, name));
    drawBars(this.bars, loads, { names: frame.tasks, colours, caption, most: highestLoad });
    drawLines(this.history, this.lines, {
      x: { from: 1, to: frames[frames.length - 1].last_round, label: (round) => `round ${Math.round(round)}` },
      y: { name: "of the mean load", most: highestLoad, label: percent },
      cursor: frame.shown_round,
    });
  }
}

/** Says how much load has moved. That is measured by a round's own requests, whereas the table of moves has the load
 * that the planner expected. The two differ most at a gap in the log.
 * @param {Frame} frame
 * @param {"mandoline" | "ring"} policy
 */
function describeMoved(frame, policy) {
  const rounds = frame.last_round - frame.first_round + 1;
  const share = frame[policy].moved / rounds;
  if (frame.last_round === 1) return "The first round gives each key its first task.";
  if (share === 0 && policy === "mandoline" && frame.moves.some(({ round }) => round > 1)) {
    return "Slices have moved, but their new tasks got no requests for them in the same round.";
  }
  const who = rounds > 1 ? "On average, each of these rounds" : "This round";
  if (share === 0) return `${who} has moved no load.`;
  return `${who} has moved ${share < 0.0005 ? "under 0.1 %" : percent(share)} of the load.`;
}

/** Returns a line for each task, or for each rank if the tasks are a sample.
 * @param {"mandoline" | "ring"} policy
 */
function taskLines(policy) {
  /** @type {Map<string, import("../../../../../assigner/src/api/web_page/load_charts.js").Line>} */
  const lines = new Map();
  for (const [position, frame] of frames.entries()) {
    const loads = frame[policy].loads;
    // A round without requests has no mean, so the lines have a gap there.
    if (!loads.some((load) => load > 0)) continue;
    for (const [index, load] of loads.entries()) {
      const name = frame.tasks[index] ?? `rank ${index + 1}`;
      const line = lines.get(name) ?? { name, points: [] };
      line.points[position] = [frame.shown_round, load];
      lines.set(name, line);
    }
  }
  return [...lines.values()];
}

/** The events and moves of a frame. */
class ChangeList {
  constructor() {
    this.events = element("ul", { class: "events" });
    this.moves = new Table("Mandoline's moves, with the load that it expected", ["Round#", "Tasks", "What", "Why"]);
    this.moves.element.classList.add("prose");
    this.remark = element("p");
    this.element = section("What happened", { class: "wide" }, this.events, this.moves.element, this.remark);
  }

  /** @param {Frame} frame */
  show(frame) {
    const more = frame.events_omitted > 0 ? [`and ${frame.events_omitted} more events`] : [];
    const events = frame.events.map(({ round, text }) => `Round ${round}: ${text}`);
    this.events.replaceChildren(...[...events, ...more].map((event) => element("li", {}, event)));
    this.moves.update(frame.moves.map(({ round, route, what, why }) => [String(round), route, what, why]));
    this.moves.element.hidden = frame.moves.length === 0;
    const omitted = frame.slices_omitted > 0 ? `${frame.slices_omitted} more slices have moved, with less load.` : "";
    setText(this.remark, frame.moves.length === 0 ? "Mandoline has moved nothing." : omitted);
  }
}

/** The slider, with buttons to play the run and to skip to its next change. */
class Player {
  /** @param {(frame: Frame) => void} show */
  constructor(show) {
    this.show = show;
    this.timer = 0;
    this.slider = element("input", { type: "range", min: "0", max: String(frames.length - 1), value: "0" });
    this.slider.addEventListener("input", () => this.refresh());
    this.position = element("span");
    this.play = element("button", { type: "button" }, "Play");
    this.play.addEventListener("click", () => this.#setPlaying(this.timer === 0));
    this.next = element("button", { type: "button" }, "Next change");
    this.next.addEventListener("click", () => this.#seek(this.#nextChange()));
    const label = element("label", {}, this.position, this.slider);
    this.element = element("div", { class: "player" }, this.play, this.next, label);
  }

  refresh() {
    const frame = frames[this.slider.valueAsNumber];
    const { first_round: first, last_round: last } = frame;
    setText(this.position, first === last ? `Round ${first}` : `Rounds ${first} to ${last}`);
    this.next.disabled = this.#nextChange() < 0;
    this.show(frame);
  }

  #nextChange() {
    const now = this.slider.valueAsNumber;
    return frames.findIndex((frame, index) => index > now && frame.events.length + frame.moves.length > 0);
  }

  /** @param {number} position */
  #seek(position) {
    this.slider.valueAsNumber = position;
    this.refresh();
  }

  /** @param {boolean} isPlaying */
  #setPlaying(isPlaying) {
    const isAtEnd = () => this.slider.valueAsNumber === frames.length - 1;
    clearInterval(this.timer);
    this.timer = 0;
    setText(this.play, isPlaying ? "Pause" : "Play");
    if (!isPlaying) return;

    if (isAtEnd()) this.#seek(0);
    const step = () => (isAtEnd() ? this.#setPlaying(false) : this.#seek(this.slider.valueAsNumber + 1));
    this.timer = setInterval(step, FRAME_MS);
  }
}

const panels = [new PolicyPanel("Mandoline", "mandoline"), new PolicyPanel("A hash ring", "ring")];
const changes = new ChangeList();
const player = new Player((frame) => {
  for (const view of [...panels, changes]) view.show(frame);
});
const introduction =
  "Both sides get the same requests. In each round, Mandoline moves slices (ranges of keys) by the load that it " +
  "has seen so far. The ring moves keys only when a task joins or stops.";
document
  .getElementById("main")
  ?.append(
    element("h1", {}, `A simulated rebalancing: ${report.title}`),
    ...[introduction, ...report.notes].map((text) => element("p", { class: "note" }, text)),
    player.element,
    ...panels.map((panel) => panel.element),
    changes.element,
    section("The whole run", { class: "wide" }, ...report.summary.map((sentence) => element("p", {}, sentence))),
  );
new ResizeObserver(() => player.refresh()).observe(panels[0].bars);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => player.refresh());
