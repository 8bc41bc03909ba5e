// Prints the table of the week, row by row, and what it has missed.

import { readdirSync, readFileSync } from "node:fs";

/** @import { Outcome, Week } from "./week.mjs" */

const KINDS = ["written", "failed", "cut", "lost", "reconnected", "unavailable"];
/** One fault often has hundreds of misses, and the first ones show it. */
const MISSES_SHOWN = 12;
const WARNINGS_SHOWN = 100;
/** A line of Mandoline's log. The servers write other lines into the same files. */
const WARNING = /^\{"timestamp":"([^"]+)","level":"(?:WARN|ERROR)","fields":(.*),"target":/gm;

export function printHeading() {
  printRow("step", "application", ["seconds", ...KINDS]);
}

/**
 * @param {Week} week
 * @param {Outcome} outcome
 */
export function printOutcome(week, { step, seconds, events }) {
  for (const application of week.applications) {
    const own = events.filter((event) => event.client.application === application);
    const counts = KINDS.map((kind) => own.filter((event) => event.kind === kind).length);
    printRow(step, application.name, [Math.round(seconds), ...counts]);
  }
}

/**
 * A write counts as lost as soon as a reader misses it. But a server may still store it later.
 * @param {Week} week
 */
export function printMissingWrites(week) {
  const counts = week.applications.map((application) => {
    const own = week.clients.filter((client) => client.application === application);
    return `${application.name} ${own.reduce((sum, client) => sum + client.missing.size, 0)}`;
  });
  console.log(`\nwrites that are still missing at the end: ${counts.join(", ")}`);
}

/** @param {Outcome} outcome */
export function printMisses({ step, began, seconds, misses }) {
  if (misses.length === 0) return;
  console.log(`\nFAILED: ${step}, with ${misses.length} misses`);
  for (const miss of misses.slice(0, MISSES_SHOWN)) console.log(`  ${miss}`);

  // CI keeps no logs, and a miss that came by chance may not come again.
  console.log("the warnings of that step:");
  const warnings = readWarnings(began, new Date(began.getTime() + seconds * 1000));
  for (const warning of warnings.slice(0, WARNINGS_SHOWN)) console.log(`  ${warning}`);
}

/**
 * Returns the warnings and errors of all logs in the current folder, in order of time.
 * @param {Date} from
 * @param {Date} to
 */
function readWarnings(from, to) {
  const warningsOf = (/** @type {string} */ file) =>
    [...readFileSync(file, "utf8").matchAll(WARNING)]
      .filter(([, time]) => from <= new Date(time) && new Date(time) <= to)
      .map(([, time, fields]) => `${time} ${file} ${fields}`);
  return readdirSync(".")
    .filter((file) => file.endsWith(".log"))
    .flatMap(warningsOf)
    .sort();
}

/**
 * @param {string} step
 * @param {string} application
 * @param {(string | number)[]} cells
 */
function printRow(step, application, cells) {
  console.log(step.padEnd(14) + application.padEnd(14) + cells.map((cell) => String(cell).padStart(12)).join(""));
}
