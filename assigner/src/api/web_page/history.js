// The last hours of a job, minute by minute: how even the load was, what moved, and the load by hash.

import { swatch } from "./canvas.js";
import { element, minuteText, number, percent, section, setText } from "./elements.js";
import { drawBusiest, drawMarks, HeatMap, reasonColour } from "./history_charts.js";
import { inWords } from "./moves.js";

/** @typedef {import("./connection.js").Job} Job */

export class JobHistory {
  /** The load of the busiest task over the mean, by minute.
   * @type {Map<number, number>} */
  #busiestByMinute = new Map();

  constructor() {
    this.busiest = element("canvas", { class: "busiest", role: "img" });
    this.marks = element("canvas", { class: "marks", role: "img", "aria-label": "Moves over time" });
    this.legend = element("ul", { class: "legend" });

    const output = element("output", { id: "heat-cell" });
    const scale = element("canvas", { class: "scale", role: "img", "aria-label": "Colours, from no load to the most" });
    const canvas = element("canvas", { class: "heat", role: "img", tabindex: "0", "aria-describedby": "heat-cell" });
    canvas.setAttribute("aria-label", "Load over keys and time: use the arrow keys to read its cells");
    this.heat = new HeatMap(canvas, output, scale);
    this.most = element("span");
    this.since = element("span");
    this.gap = element("li", { hidden: "" }, element("span", { class: "gap" }), this.since);
    const heatLegend = element("ul", { class: "legend" }, element("li", {}, "0 ", scale, " ", this.most), this.gap);

    this.elements = [
      section("Balance and moves, minute by minute", { class: "wide" }, this.busiest, this.marks, this.legend),
      section("Load by hash of the key", { class: "wide" }, canvas, heatLegend, output),
    ];
  }

  /**
   * @param {Job} job
   * @param {number} minute
   */
  update(job, minute) {
    this.heat.update(job.heat, job.now, minute);
    setText(this.most, `${number(this.heat.most)} per second, at the peak of a minute`);
    const since = this.heat.recordedSince();
    this.gap.hidden = since === null;
    if (since !== null) setText(this.since, `no data before ${minuteText(since)}: the job or the leader is new`);

    const ratios = this.#busiestByMinute;
    for (const [at, , ratio] of job.heat) if (ratio) ratios.set(at, ratio);
    if (job.busiest_now) ratios.set(minute, Math.max(job.busiest_now, ratios.get(minute) ?? 0));
    for (const at of ratios.keys()) if (at < this.heat.axis.start) ratios.delete(at);
    this.busiest.hidden = ratios.size === 0;
    const most = percent(Math.max(...ratios.values(), 1));
    this.busiest.setAttribute("aria-label", `The busiest task over time, with at most ${most} of the mean load`);
  }

  /** @param {Job} job */
  draw(job) {
    this.heat.draw();
    drawBusiest(this.busiest, this.#busiestByMinute, this.heat.axis);
    const reasons = [...new Set(job.move_marks.map(([, reason]) => reason))].sort();
    drawMarks(this.marks, job.move_marks, reasons, this.heat.axis);

    if (this.legend.dataset.reasons === reasons.join()) return;
    this.legend.dataset.reasons = reasons.join();
    this.legend.replaceChildren(
      ...reasons.map((reason) => element("li", {}, swatch(reasonColour(reasons, reason)), inWords(reason))),
    );
  }
}
