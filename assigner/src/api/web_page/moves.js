// Moves of slices: their reasons in words, and the list of rounds.

import { element, number, section, Table, time } from "./elements.js";

/**
 * @typedef {import("./connection.js").Move} Move
 * @typedef {import("./connection.js").Round} Round
 * @typedef {import("./connection.js").Reasons} Reasons
 */

/** @type {Record<string, string>} */
const WORDS = {
  first: "no task yet",
  lost: "task lost",
  drain: "task stops",
  load: "too much load on a task",
  spread: "to spread the keys evenly",
  metric: "too much of another metric on a task",
  displace: "room for a larger slice",
  pin: "pinned by an operator",
  confine: "keys that crash tasks",
  home: "home in another region",
  fill: "a task with hardly any load",
  replicate: "more replicas",
  dereplicate: "fewer replicas",
  merge: "to merge with neighbours",
  reload: "task reloads",
};

/** Returns a reason in words.
 * @param {string} reason
 */
export const inWords = (reason) => WORDS[reason] ?? reason;

/** Lists reasons, the most frequent first.
 * @param {Reasons} reasons
 */
export function listReasons(reasons) {
  const sorted = [...reasons].sort((a, b) => b[1] - a[1]);
  const isMixed = sorted.length > 1;
  return sorted.map(([reason, moves]) => (isMixed ? `${inWords(reason)} (${moves})` : inWords(reason))).join(", ");
}

/** @param {number} count */
export const slices = (count) => (count === 1 ? "1 slice" : `${number(count)} slices`);

/** Creates a table of moves. Those of one round have one time.
 * @param {string} title
 * @param {Move[]} moves
 * @param {boolean} isOneRound
 */
export function moveTable(title, moves, isOneRound) {
  const table = new Table(title, [
    ...(isOneRound ? [] : ["Time"]),
    "From",
    "To",
    "Reason",
    "Slice",
    "Load per second#",
  ]);
  table.update(
    moves.map((move) => {
      // Slices without load move to even out the number of keys.
      const isSpread = move.load === 0 && ["load", "fill"].includes(move.reason);
      const reason = inWords(isSpread ? "spread" : move.reason);
      return [
        ...(isOneRound ? [] : [time(move.at)]),
        move.from || "none",
        move.to || "none",
        move.by && !isOneRound ? `${reason}, by ${move.by}` : reason,
        move.slice,
        number(move.load),
      ];
    }),
  );
  return table.element;
}

/** The newest rounds that moved slices. Each opens to show its moves. */
export class RoundList {
  /** @param {string} job */
  constructor(job) {
    this.job = job;
    this.list = element("div", { class: "rounds" });
    this.element = section("Newest moves", { class: "wide", hidden: "" }, this.list);
  }

  /** Adds new rounds and removes old ones. The others stay as they are, open or not.
   * @param {Round[]} rounds
   * @param {Move[]} moves
   */
  update(rounds, moves) {
    this.element.hidden = rounds.length === 0;
    const shown = new Set(Array.from(this.list.children, (item) => item.getAttribute("data-round")));
    for (const round of [...rounds].reverse()) {
      if (!shown.has(round.generation)) this.list.prepend(this.#item(round, moves));
    }
    while (this.list.children.length > rounds.length) this.list.lastElementChild?.remove();
  }

  /**
   * @param {Round} round
   * @param {Move[]} moves
   */
  #item(round, moves) {
    const known = moves.filter((move) => move.generation === round.generation);
    const by = round.by ? `, by ${round.by}` : "";
    const load = round.load > 0 ? ` with a load of ${number(round.load)} per second` : "";
    const item = element(
      "details",
      { "data-round": round.generation },
      element(
        "summary",
        {},
        element("time", {}, time(round.at)),
        ` ${slices(round.moves)}${load}: ${listReasons(round.reasons)}${by}`,
      ),
    );
    if (known.length > 0) item.append(moveTable(`Moves at ${time(round.at)}`, known, true));
    if (known.length < round.moves) {
      const command = element("code", {}, `mandoline moves ${this.job}`);
      item.append(element("p", {}, `${number(round.moves - known.length)} more: `, command, " lists them."));
    }
    return item;
  }
}
