// Elements of the page. All text is set as text, so markup in a name stays text.

/**
 * @typedef {Node | string} Child
 * @typedef {{text: string, href?: string, mark?: string, bar?: number}} Cell A bar is a share of the cell's width.
 */

/** Escapes marks that turn the direction of a text, and control characters, as the command line does.
 * @param {string} text
 */
export const printable = (text) =>
  text.replace(
    /[\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]|(?![\n\t])\p{Cc}/gu,
    (mark) => `\\u{${mark.charCodeAt(0).toString(16)}}`,
  );

/** Creates an element with attributes and children.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Record<string, string>} [attributes]
 * @param {Child[]} children
 * @returns {HTMLElementTagNameMap[T]}
 */
export function element(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children.map((child) => (typeof child === "string" ? printable(child) : child)));
  return made;
}

/** Changes a text only if it differs, so that a selection stays.
 * @param {Element} target
 * @param {string} text
 */
export function setText(target, text) {
  const shown = printable(text);
  if (target.textContent !== shown) target.textContent = shown;
}

/** A table that keeps its elements when its rows change. Headings that end with # are for numbers. */
export class Table {
  /**
   * @param {string} title
   * @param {string[]} headings
   */
  constructor(title, headings) {
    this.numbers = headings.map((heading) => heading.endsWith("#"));
    const cells = headings.map((heading, column) =>
      element("th", { scope: "col", class: this.numbers[column] ? "number" : "" }, heading.replace("#", "")),
    );
    this.body = element("tbody");
    const table = element(
      "table",
      {},
      ...(title ? [element("caption", {}, title)] : []),
      element("thead", {}, element("tr", {}, ...cells)),
      this.body,
    );
    this.element = element("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": title }, table);
  }

  /** @param {(string | Cell)[][]} rows */
  update(rows) {
    while (this.body.rows.length > rows.length) this.body.deleteRow(-1);
    rows.forEach((cells, index) => {
      const row = this.body.rows[index] ?? this.body.insertRow();
      cells.forEach((content, column) => {
        const cell = row.cells[column] ?? row.insertCell();
        const { text, href, mark, bar } =
          typeof content === "string" ? /** @type {Cell} */ ({ text: content }) : content;
        const classes = [this.numbers[column] && "number", mark, bar !== undefined && "bar"];
        cell.className = classes.filter(Boolean).join(" ");
        if (bar !== undefined) cell.style.setProperty("--share", `${bar * 100}%`);
        // The style sheet cuts long keys.
        if (mark === "key") cell.title = printable(text);
        if (!href) {
          setText(cell, text);
          return;
        }
        const link = cell.querySelector("a") ?? cell.appendChild(element("a"));
        link.href = href;
        setText(link, text);
      });
    });
  }
}

const digits = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const minutes = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit" });

/** @param {number} value */
export const number = (value) => digits.format(value);

/** @param {number} share */
export const percent = (share) => (share > 0 && share < 0.0005 ? "< 0.1 %" : `${number(share * 100)} %`);

/** Only the leader knows loads.
 * @param {number | null} value
 */
export const orUnknown = (value) => (value === null ? "unknown" : number(value));

/** @param {number} ms */
export const time = (ms) => (ms ? clock.format(ms) : "unknown");

/** @param {number} minute */
export const minuteText = (minute) => minutes.format(minute * 60_000);

/** Writes a length of time in its largest unit.
 * @param {number} seconds
 */
export function length(seconds) {
  if (seconds < 60) return `${Math.round(seconds)} s`;
  if (seconds < 3_600) return `${Math.floor(seconds / 60)} min`;
  return seconds < 86_400 ? `${Math.floor(seconds / 3_600)} h` : `${Math.floor(seconds / 86_400)} d`;
}

/** Writes a limit of time without rounding it down.
 * @param {number} seconds
 */
export function exactLength(seconds) {
  const parts = { h: Math.floor(seconds / 3_600), min: Math.floor(seconds / 60) % 60, s: seconds % 60 };
  const texts = Object.entries(parts).flatMap(([unit, count]) => (count > 0 ? [`${count} ${unit}`] : []));
  return texts.join(" ") || "0 s";
}

/** Creates a section with a heading.
 * @param {string} title
 * @param {Record<string, string>} attributes
 * @param {Child[]} children
 */
export function section(title, attributes, ...children) {
  return element("section", { "aria-label": title, ...attributes }, element("h2", {}, title), ...children);
}
