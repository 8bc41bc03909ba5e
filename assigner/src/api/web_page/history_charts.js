// The charts of the last hours, minute by minute: the load by hash, the moves, and the busiest task.

import { BOTTOM, begin, COLOURS, LEFT, nameAxis } from "./canvas.js";
import { minuteText, number, printable } from "./elements.js";

/** @typedef {import("./connection.js").HeatColumn} HeatColumn */

const dark = matchMedia("(prefers-color-scheme: dark)");
/** From no load to the most, on a light and on a dark page. */
const LIGHT = ["#f3efe6", "#fbc45c", "#ee7b31", "#b8344b", "#5a1a5e", "#210b33"];
const DARK = ["#171512", "#46205a", "#972d5c", "#e0553a", "#fbab3a", "#fdf5b8"];
/** A new cluster has an axis of this many minutes. A longer one would be mostly empty at the first look. */
const MINUTES_MIN = 3;
const MINUTES_MAX = 360;

/** @param {string} colour */
const parts = (colour) => [1, 3, 5].map((at) => Number.parseInt(colour.slice(at, at + 2), 16));

/** Returns red, green and blue for a share between 0 and 1.
 * @param {number} share
 * @param {string[]} stops
 */
function shade(share, stops) {
  const place = Math.min(Math.max(share, 0), 1) * (stops.length - 1);
  const low = Math.min(Math.floor(place), stops.length - 2);
  const [from, to] = [parts(stops[low]), parts(stops[low + 1])];
  return from.map((value, index) => value + (to[index] - value) * (place - low));
}

/** Returns the colour of a reason for moves.
 * @param {string[]} reasons
 * @param {string} reason
 */
export const reasonColour = (reasons, reason) => COLOURS[reasons.indexOf(reason) % COLOURS.length];

/** Returns the first minute of the time axis, and the number of its minutes.
 * @param {number} first
 * @param {number} last
 */
export function timeAxis(first, last) {
  const length = Math.min(Math.max(last - first + 1, MINUTES_MIN), MINUTES_MAX);
  return { start: last - length + 1, length };
}

/** The load over keys and time, with a cursor. */
export class HeatMap {
  /** @type {Map<number, number[]>} */
  columns = new Map();
  /** @type {{minute: number, range: number} | null} */
  cursor = null;
  /** A key that the reader has looked up, and its place from 0 to 1.
   * @type {{key: string, place: number} | null} */
  marked = null;
  axis = timeAxis(0, 0);
  /** The highest load of a cell. */
  most = 0;

  /**
   * @param {HTMLCanvasElement} canvas
   * @param {HTMLOutputElement} output
   * @param {HTMLCanvasElement} scale
   */
  constructor(canvas, output, scale) {
    this.canvas = canvas;
    this.output = output;
    this.scale = scale;
    canvas.addEventListener("pointermove", (event) => this.#point(event.offsetX, event.offsetY));
    canvas.addEventListener("keydown", (event) => this.#press(event));
    dark.addEventListener("change", () => this.draw());
  }

  /**
   * @param {HeatColumn[]} columns
   * @param {number[]} now
   * @param {number} minute
   */
  update(columns, now, minute) {
    for (const [at, loads] of columns) this.columns.set(at, loads);
    // Each cell keeps its peak. Without a leader, nothing is known of this minute.
    const peaks = this.columns.get(minute);
    const peak = (/** @type {number} */ load, /** @type {number} */ range) =>
      peaks?.length === now.length ? Math.max(load, peaks[range]) : load;
    if (now.length > 0) this.columns.set(minute, now.map(peak));
    for (const at of this.columns.keys()) if (at <= minute - MINUTES_MAX) this.columns.delete(at);
    this.axis = timeAxis(Math.min(...this.columns.keys(), minute), minute);
    this.most = [...this.columns.values()].reduce((most, loads) => loads.reduce((a, b) => Math.max(a, b), most), 0);
    this.draw();
  }

  /** Marks the row of a key.
   * @param {string} key
   * @param {string} hash
   */
  mark(key, hash) {
    this.marked = { key: printable(key), place: Number.parseInt(hash.slice(0, 4), 16) / 65_536 };
    this.draw();
  }

  /** Returns the minute after the last gap, or null if there is none. */
  recordedSince() {
    const last = this.axis.start + this.axis.length - 1;
    for (let minute = last; minute >= this.axis.start; minute--) if (!this.columns.has(minute)) return minute + 1;
    return null;
  }

  draw() {
    const drawing = begin(this.canvas);
    if (!drawing) return;
    const { context, width, height, style } = drawing;
    const { start, length } = this.axis;
    const all = [...this.columns.values()];
    const most = this.most || 1;
    if (!this.cursor) {
      this.output.textContent =
        "Explain a key above to mark it here. Point at a cell to read it, or use the arrow keys.";
    }
    const rows = Math.max(...all.map((loads) => loads.length), 1);
    const stops = dark.matches ? DARK : LIGHT;
    const colours = Array.from({ length: 256 }, (_, step) => shade(step / 255, stops));
    drawScale(this.scale, colours);
    const pixels = new ImageData(length, rows);
    for (const [minute, loads] of this.columns) {
      const column = minute - start;
      if (column < 0 || column >= length) continue;
      for (let row = 0; row < rows; row++) {
        // A root shows the ranges beside a hot key, too.
        const load = loads[Math.floor((row * loads.length) / rows)];
        const [red, green, blue] = colours[Math.round(Math.sqrt(load / most) * 255)];
        pixels.data.set([red, green, blue, 255], 4 * (row * length + column));
      }
    }
    const image = new OffscreenCanvas(length, rows);
    image.getContext("2d")?.putImageData(pixels, 0, 0);
    const [wide, high] = [width - LEFT, height - BOTTOM];
    context.fillStyle = style.getPropertyValue("--gap");
    context.fillRect(LEFT, 0, wide, high);
    context.imageSmoothingEnabled = false;
    context.drawImage(image, LEFT, 0, wide, high);
    context.fillStyle = style.getPropertyValue("--quiet");
    for (const [label, share] of /** @type {[string, number][]} */ ([
      ["00", 0],
      ["40", 0.25],
      ["80", 0.5],
      ["c0", 0.75],
    ])) {
      context.fillText(label, LEFT - 24, share * high + 11);
    }
    context.fillText("ff", LEFT - 24, high);
    nameAxis(context, "hash of the key", high / 2 + 40);
    drawTimes(context, this.axis, wide, height - 5);
    if (this.marked) drawMarked(context, this.marked, wide, high, style);
    if (this.cursor) {
      context.strokeStyle = style.getPropertyValue("--text");
      context.lineWidth = 2;
      const [x, y] = [(this.cursor.minute - start) / length, this.cursor.range / rows];
      context.strokeRect(LEFT + x * wide, y * high, Math.max(wide / length, 4), Math.max(high / rows, 4));
    }
  }

  /**
   * @param {number} x
   * @param {number} y
   */
  #point(x, y) {
    const [wide, high] = [this.canvas.clientWidth - LEFT, this.canvas.clientHeight - BOTTOM];
    const place = Math.floor(((x - LEFT) / wide) * this.axis.length);
    this.#select(this.axis.start + place, Math.floor((y / high) * 256));
  }

  /** @param {KeyboardEvent} event */
  #press(event) {
    /** @type {Record<string, [number, number]>} */
    const steps = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };
    const step = steps[event.key];
    if (!step) return;
    event.preventDefault();
    const last = this.axis.start + this.axis.length - 1;
    const { minute, range } = this.cursor ?? { minute: last, range: 0 };
    this.#select(minute + step[0], range + (event.shiftKey ? 16 : 1) * step[1]);
  }

  /**
   * @param {number} minute
   * @param {number} range
   */
  #select(minute, range) {
    const { start, length } = this.axis;
    const within = (/** @type {number} */ value, /** @type {number} */ low, /** @type {number} */ high) =>
      Math.min(Math.max(value, low), high);
    this.cursor = { minute: within(minute, start, start + length - 1), range: within(range, 0, 255) };
    const loads = this.columns.get(this.cursor.minute);
    const first = this.cursor.range.toString(16).padStart(2, "0");
    const load = loads?.[Math.floor((this.cursor.range * loads.length) / 256)];
    const found =
      load === undefined ? "no data: another node led, or the cluster is newer" : `up to ${number(load)} per second`;
    this.output.textContent = `${minuteText(this.cursor.minute)}, keys whose hash begins with ${first}: ${found}`;
    this.draw();
  }
}

/** Draws the colours from no load to the most.
 * @param {HTMLCanvasElement} canvas
 * @param {number[][]} colours
 */
function drawScale(canvas, colours) {
  const drawing = begin(canvas);
  if (!drawing) return;
  const { context, width, height } = drawing;
  for (let x = 0; x < width; x++) {
    // The picture shows the root of the load.
    const colour = colours[Math.round(Math.sqrt(x / width) * 255)];
    context.fillStyle = `rgb(${colour.map(Math.round).join(" ")})`;
    context.fillRect(x, 0, 1, height);
  }
}

/** Draws a line at the row of a key, with the key beside it.
 * @param {CanvasRenderingContext2D} context
 * @param {{key: string, place: number}} marked
 * @param {number} wide
 * @param {number} high
 * @param {CSSStyleDeclaration} style
 */
function drawMarked(context, { key, place }, wide, high, style) {
  const text = key.length > 30 ? `${key.slice(0, 30)}...` : key;
  const y = place * high;
  // The label stands above its line, or below it at the upper edge.
  const top = y > 20 ? y - 19 : y + 2;
  context.fillStyle = style.getPropertyValue("--accent");
  context.fillRect(LEFT, y, wide, 2);
  context.fillRect(LEFT, top, context.measureText(text).width + 12, 18);
  context.fillStyle = style.getPropertyValue("--panel");
  context.fillText(text, LEFT + 6, top + 13);
}

/**
 * @param {CanvasRenderingContext2D} context
 * @param {{start: number, length: number}} axis
 * @param {number} wide
 * @param {number} y
 */
function drawTimes(context, { start, length }, wide, y) {
  const step = length <= 10 ? 1 : length <= 60 ? 10 : 60;
  const first = Math.ceil(start / step) * step;
  for (let minute = first; minute < start + length; minute += step) {
    const x = LEFT + ((minute - start) / length) * wide;
    if (x < LEFT + wide - 34) context.fillText(minuteText(minute), x, y);
  }
}

/** Draws the number of moves in each minute, by reason.
 * @param {HTMLCanvasElement} canvas
 * @param {import("./connection.js").Job["move_marks"]} marks
 * @param {string[]} reasons
 * @param {{start: number, length: number}} axis
 */
export function drawMarks(canvas, marks, reasons, { start, length }) {
  const drawing = begin(canvas);
  if (!drawing) return;
  const { context, width, height, style } = drawing;
  /** @type {Map<number, number>} */
  const sums = new Map();
  for (const [minute, , count] of marks) sums.set(minute, (sums.get(minute) ?? 0) + count);
  const most = Math.max(...sums.values(), 1);
  const wide = width - LEFT;
  context.fillText(number(most), LEFT - 30, 11);
  nameAxis(context, "moves", height - 8);
  context.fillStyle = style.getPropertyValue("--gap");
  context.fillRect(LEFT, height - 1, wide, 1);
  /** @type {Map<number, number>} */
  const tops = new Map();
  for (const [minute, reason, count] of marks) {
    if (minute < start) continue;
    const high = Math.max((count / most) * (height - 2), 2);
    const top = (tops.get(minute) ?? height - 1) - high;
    tops.set(minute, top);
    context.fillStyle = reasonColour(reasons, reason);
    context.fillRect(LEFT + ((minute - start) / length) * wide, top, Math.max(wide / length - 1, 2), high);
  }
}

/** Draws the load of the busiest task over the mean, for each minute that has one.
 * @param {HTMLCanvasElement} canvas
 * @param {Map<number, number>} ratios
 * @param {{start: number, length: number}} axis
 */
export function drawBusiest(canvas, ratios, axis) {
  const drawing = begin(canvas);
  if (!drawing) return;
  const { context, width, height, style } = drawing;
  const [wide, high] = [width - LEFT, height - BOTTOM];
  // Small differences should look small.
  const most = Math.max(...ratios.values(), 1.5);
  context.fillText(`${Math.round(most * 100)} %`, LEFT - 40, 11);
  context.fillText("100 %", LEFT - 40, high);
  nameAxis(context, "busiest task", high);
  drawTimes(context, axis, wide, height - 5);
  context.fillStyle = style.getPropertyValue("--gap");
  context.fillRect(LEFT, high - 1, wide, 1);
  context.fillStyle = style.getPropertyValue("--accent");
  for (const [minute, ratio] of ratios) {
    const tall = Math.max(((ratio - 1) / (most - 1)) * high, 2);
    const x = LEFT + ((minute - axis.start) / axis.length) * wide;
    context.fillRect(x, high - tall, Math.max(wide / axis.length - 1, 1), tall);
  }
}
