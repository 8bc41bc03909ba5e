// Prints the table of the week, row by row, and what it has missed.

/** @import { Outcome, Week } from "./week.mjs" */

const KINDS = ["written", "failed", "cut", "lost", "reconnected", "unavailable"];
/** One fault often has hundreds of misses, and the first ones show it. */
const MISSES_SHOWN = 12;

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
export function printMisses({ step, misses }) {
  if (misses.length === 0) return;
  console.log(`\nFAILED: ${step}, with ${misses.length} misses`);
  for (const miss of misses.slice(0, MISSES_SHOWN)) console.log(`  ${miss}`);
}

/**
 * @param {string} step
 * @param {string} application
 * @param {(string | number)[]} cells
 */
function printRow(step, application, cells) {
  console.log(step.padEnd(14) + application.padEnd(14) + cells.map((cell) => String(cell).padStart(12)).join(""));
}
