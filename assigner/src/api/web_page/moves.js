// Moves of slices: their reasons in words, those in progress, and the list of rounds.

import { element, number, section, setText, Table, time } from "./elements.js";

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
  table.element.classList.add("prose");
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
        { text: move.slice, mark: "hash" },
        number(move.load),
      ];
    }),
  );
  return table.element;
}

/** What a move waits for, by the phase of its hand-off.
 * @type {Record<string, string>} */
const WAITS_FOR = {
  preparing: "the new task to prepare",
  finishing: "requests in flight, and the state",
  releasing: "the old task to let go",
};

/** The moves in progress, and below them the newest rounds. */
export class MoveList {
  /** @param {string} job */
  constructor(job) {
    this.table = new Table("In progress", ["From", "To", "Slices#", "Waiting for"]);
    this.table.element.classList.add("prose");
    this.remark = element("p");
    this.rounds = new RoundList(job);
    this.element = section("Moves", {}, this.table.element, this.remark, this.rounds.element);
  }

  /** @param {import("./connection.js").Job} job */
  update(job) {
    const moving = job.moving;
    this.table.element.hidden = moving.length === 0;
    this.table.update(
      moving.map(({ from, to, slices, phase }) => [
        from ?? "none",
        from === to ? "its new server" : to,
        number(slices),
        WAITS_FOR[phase] ?? phase,
      ]),
    );
    const omitted = job.slices_moving - moving.reduce((sum, group) => sum + group.slices, 0);
    const more = omitted > 0 ? `Other tasks are moving ${slices(omitted)}.` : "";
    setText(this.remark, moving.length === 0 ? "No move is in progress." : more);
    this.rounds.update(job.rounds.slice(0, ROUNDS_MAX), job.moves);
  }
}

/** So many rounds are about as high as the hot keys beside them. `mandoline moves` lists older ones. */
const ROUNDS_MAX = 8;

/** The newest rounds that moved slices. Each opens to show its moves. */
class RoundList {
  /** @param {string} job */
  constructor(job) {
    this.job = job;
    this.list = element("div", { class: "rounds" });
    this.element = element("div", { hidden: "" }, element("h3", {}, "Newest"), this.list);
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
