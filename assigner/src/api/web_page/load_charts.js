// The charts of the tasks' load: now as bars, and over time as lines. The simulator's report uses them too.

import { BOTTOM, begin, COLOURS, LEFT, nameAxis, swatch } from "./canvas.js";
import { element, percent } from "./elements.js";

/**
 * A missing point is a gap in the line, such as the time in which a task was away.
 * @typedef {{name: string, points: ([x: number, y: number] | undefined)[]}} Line
 * @typedef {{from: number, to: number, label: (x: number) => string}} TimeAxis
 * @typedef {{name: string, most: number, label: (y: number) => string}} LoadAxis
 */

/** The space above a chart, for the upper half of its highest label. */
const TOP = 8;
/** The space between two labels, and the width of an axis's name. */
const GAP = 6;
const NAME_WIDTH = 15;

/** Draws each task's load over the mean as a bar. Bars above the `ceiling` have the colour of an alarm.
 * @param {HTMLCanvasElement} canvas
 * @param {number[]} loads
 * @param {{names?: string[], colours?: (string | undefined)[], caption: string, ceiling?: number | null,
 *   most?: number}} options The caption stands in for names that do not fit.
 *   `most` is the top of the scale, by default the highest bar.
 */
export function drawBars(canvas, loads, { names = [], colours = [], caption, ceiling = null, most }) {
  const drawing = begin(canvas);
  if (!drawing) return;
  const { context, width, height, style } = drawing;
  const top = most ?? Math.max(...loads, ceiling ?? 0, 1);
  const { left, yOf } = drawLoadAxis(drawing, { name: "of the mean load", most: top, label: percent });

  const slot = (width - left) / Math.max(loads.length, 1);
  const bar = slot > 20 ? slot * 0.7 : Math.max(slot - 1, 1);
  for (const [index, load] of loads.entries()) {
    const isOver = ceiling !== null && load > ceiling;
    context.fillStyle = colours[index] ?? style.getPropertyValue(isOver ? "--alarm" : "--accent");
    context.fillRect(left + index * slot + (slot - bar) / 2, yOf(load), bar, yOf(0) - yOf(load));
  }
  context.fillStyle = style.getPropertyValue("--text");
  context.fillRect(left, Math.round(yOf(1)), width - left, 1);

  context.fillStyle = style.getPropertyValue("--quiet");
  context.textAlign = "center";
  if (names.length === loads.length && names.every((name) => context.measureText(name).width < slot - 4)) {
    for (const [index, name] of names.entries()) context.fillText(name, left + (index + 0.5) * slot, height - 5);
  } else {
    context.fillText(caption, (left + width) / 2, height - 5);
  }
  context.textAlign = "start";
}

/** Draws a line for each task. If there are more tasks than colours, all lines are thin and have one colour, so the
 * chart shows how far they spread.
 * @param {HTMLCanvasElement} canvas
 * @param {Line[]} lines
 * @param {{x: TimeAxis, y: LoadAxis, cursor?: number}} axes
 */
export function drawLines(canvas, lines, { x, y, cursor }) {
  const drawing = begin(canvas);
  if (!drawing) return;
  const { context, width, height, style } = drawing;
  const { left, yOf } = drawLoadAxis(drawing, y);
  const xOf = (/** @type {number} */ at) => left + ((at - x.from) / (x.to - x.from || 1)) * (width - left - 2);

  // A short axis has fewer than three different labels, and a narrow one has no room for the one in the middle.
  const [first, middle, last] = [x.from, (x.from + x.to) / 2, x.to].map((at) => x.label(at));
  const widest = Math.max(...[first, middle, last].map((label) => context.measureText(label).width));
  context.fillText(first, left, height - 5);
  context.textAlign = "end";
  if (last !== first) context.fillText(last, xOf(x.to), height - 5);
  context.textAlign = "center";
  if (middle !== first && middle !== last && 3 * (widest + GAP) <= width - left) {
    context.fillText(middle, xOf((x.from + x.to) / 2), height - 5);
  }
  context.textAlign = "start";
  if (cursor !== undefined) context.fillRect(xOf(cursor), TOP, 1, yOf(0) - TOP);

  const hasColours = lines.length <= COLOURS.length;
  context.lineWidth = hasColours ? 2 : 1;
  context.lineCap = context.lineJoin = "round";
  context.globalAlpha = hasColours ? 1 : 0.5;
  for (const [index, { points }] of lines.entries()) {
    context.strokeStyle = hasColours ? COLOURS[index] : style.getPropertyValue("--accent");
    context.beginPath();
    for (const [position, point] of points.entries()) {
      if (!point) continue;
      if (!points[position - 1]) context.moveTo(xOf(point[0]), yOf(point[1]));
      context.lineTo(xOf(point[0]), yOf(point[1]));
    }
    context.stroke();
  }
  context.globalAlpha = 1;
}

/** Draws a vertical axis from zero, with a grid at round numbers. Returns where the chart begins, and the function
 * from a load to its pixel.
 * @param {NonNullable<ReturnType<typeof begin>>} drawing
 * @param {LoadAxis} axis
 */
function drawLoadAxis({ context, width, height, style }, { name, most, label }) {
  const step = roundStep(most / 5);
  const steps = Math.ceil(most / step);
  const yOf = (/** @type {number} */ load) => TOP + (1 - load / (steps * step)) * (height - BOTTOM - TOP);
  const widths = Array.from({ length: steps + 1 }, (_, index) => context.measureText(label(index * step)).width);
  const left = Math.max(LEFT, Math.ceil(NAME_WIDTH + Math.max(...widths) + GAP));

  context.textAlign = "end";
  for (let index = 0; index <= steps; index++) {
    const y = Math.round(yOf(index * step));
    context.fillStyle = style.getPropertyValue("--gap");
    context.fillRect(left, y, width - left, 1);
    context.fillStyle = style.getPropertyValue("--quiet");
    context.fillText(label(index * step), left - 4, y + 4);
  }
  context.textAlign = "start";
  nameAxis(context, name, (height + context.measureText(name).width - BOTTOM) / 2);
  return { left, yOf };
}

/** Rounds up to 1, 2 or 5 times a power of ten.
 * @param {number} step
 */
function roundStep(step) {
  const power = 10 ** Math.floor(Math.log10(step));
  return power * ([1, 2, 5].find((factor) => factor * power >= step) ?? 10);
}

/** Returns the colour that `drawLines` gives to a line, if the lines have colours of their own.
 * @param {Line[]} lines
 * @param {string} name
 */
export const lineColour = (lines, name) =>
  lines.length <= COLOURS.length ? COLOURS[lines.findIndex((line) => line.name === name)] : undefined;

/** The names of the lines of `drawLines`, with their colours. */
export class LineLegend {
  element = element("ul", { class: "legend" });
  #shown = "";

  /** @param {Line[]} lines */
  update(lines) {
    const names = lines.map((line) => line.name);
    if (this.#shown === JSON.stringify(names)) return;
    this.#shown = JSON.stringify(names);
    const items =
      names.length <= COLOURS.length
        ? names.map((name, index) => element("li", {}, swatch(COLOURS[index]), name))
        : [element("li", {}, "The closer the lines are, the more even is the load of the tasks.")];
    this.element.replaceChildren(...items);
  }
}
