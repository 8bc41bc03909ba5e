// An ordinary week of real applications. Start it by `tests/week/run`, whose namespaces end
// all processes when this one ends.

import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";
import { cartServices } from "./applications/carts.mjs";
import { chat } from "./applications/chat.mjs";
import { counters } from "./applications/counters.mjs";
import { documents } from "./applications/documents.mjs";
import { rooms } from "./applications/rooms.mjs";
import { storedApplications } from "./applications/stored.mjs";
import { storedCounter } from "./applications/stored-counter.mjs";
import { Postgres } from "./postgres.mjs";
import { printHeading, printMisses, printMissingWrites, printOutcome } from "./report.mjs";
import { Backhaul } from "./routers/backhaul.mjs";
import { Mandoline } from "./routers/mandoline.mjs";
import { Ring } from "./routers/ring.mjs";
import { STEPS } from "./steps.mjs";
import { Week } from "./week.mjs";

const APPLICATIONS = [chat, documents, rooms, counters];
const USAGE = `usage: tests/week/run PROGRAM [OPTIONS]   tests a build of mandoline
       tests/week/run --ring [OPTIONS]    measures nginx's hash ring, and demands nothing

  --backhaul              let the gates forward, behind nginx with round robin and no proxy; not with --examples
  --steps NAME,..         only these of: ${STEPS.map((it) => it.name).join(", ")}
  --applications NAME,..  only these of: ${APPLICATIONS.map((it) => it.name).join(", ")}
  --examples FOLDER       add the applications carts and grpc-carts from these built examples; not with --ring
  --postgres FOLDER       add ${storedApplications.map((it) => it.name).join(", ")}, and with --examples stored-counter.
                          Their store is a PostgreSQL server from the programs in this folder; not with --ring
  --long-answers SECONDS  let the long answers of each chat take this long, to compare two chats
  --units FOLDER          take the settings from these units [default: deploy/systemd]
  --keep                  keep the logs even if the week passes`;

const { values: options, positionals } = parseArgs({
  allowPositionals: true,
  options: {
    ring: { type: "boolean" },
    backhaul: { type: "boolean" },
    steps: { type: "string" },
    applications: { type: "string" },
    examples: { type: "string" },
    postgres: { type: "string" },
    "long-answers": { type: "string" },
    units: { type: "string" },
    keep: { type: "boolean" },
    help: { type: "boolean" },
  },
});
if (options.help || positionals.length !== (options.ring ? 0 : 1)) exitWithUsage();
if (options.ring && (options.examples || options.postgres || options.backhaul)) exitWithUsage();
if (options.backhaul && options.examples) exitWithUsage();
const longAnswerSeconds = options["long-answers"] === undefined ? undefined : Number(options["long-answers"]);
if (longAnswerSeconds !== undefined && !(Number.isInteger(longAnswerSeconds) && longAnswerSeconds > 0)) exitWithUsage();
const examples = options.examples && resolve(options.examples);
const linked = examples ? [...cartServices(examples), storedCounter(examples)] : [];
const postgres = options.postgres ? new Postgres(resolve(options.postgres)) : undefined;
const available = [...APPLICATIONS, ...linked, ...storedApplications].filter((it) => postgres || !it.isStored);
const applications = choose(available, options.applications);
const units = resolve(options.units ?? fileURLToPath(new URL("../../deploy/systemd", import.meta.url)));
const Cluster = options.backhaul ? Backhaul : Mandoline;
const chosenSteps = choose(STEPS, options.steps);
const settings = { storeUrl: postgres?.url, hasLowKeyLimits: chosenSteps.some((it) => it.fillsGates) };
const router = options.ring ? new Ring() : new Cluster(resolve(positionals[0]), units, settings);
const steps = chosenSteps.filter(({ needs }) => !needs || applications.some((it) => needs(it, router)));

// The first process of a namespace gets only the signals that it handles.
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));
const folder = mkdtempSync(join(tmpdir(), "week-"));
process.chdir(folder);

const hasPassed = await run(new Week(router, applications, { postgres, longAnswerSeconds }));
if (hasPassed && !options.keep) rmSync(folder, { recursive: true, maxRetries: 5 });
else console.log(`\nthe logs are in ${folder}`);
process.exit(hasPassed ? 0 : 1);

/** @param {Week} week */
async function run(week) {
  const outcomes = [];
  try {
    await week.start();
    printHeading();
    for (const step of steps) {
      const outcome = await week.take(step);
      outcomes.push(outcome);
      printOutcome(week, outcome);
    }
    printMissingWrites(week);
    await week.proveAudit();
    console.log(`the week took ${Math.round(process.uptime())} s`);
    return options.ring || outcomes.every(({ misses }) => misses.length === 0);
  } catch (error) {
    console.log("\nFAILED:", error);
    return false;
  } finally {
    writeFileSync("misses.txt", outcomes.flatMap(({ misses }) => misses).join("\n"));
    if (!options.ring) outcomes.forEach(printMisses);
  }
}

/**
 * @template {{name: string}} T
 * @param {T[]} all
 * @param {string | undefined} names
 */
function choose(all, names) {
  return names?.split(",").map((name) => all.find((it) => it.name === name) ?? exitWithUsage()) ?? all;
}

/** @returns {never} */
function exitWithUsage() {
  console.error(USAGE);
  process.exit(options.help ? 0 : 2);
}
