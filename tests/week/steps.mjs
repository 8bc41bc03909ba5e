// What happens in the week. To add a step, add it to `STEPS`.
//
// After each step the week demands that no request failed, no answer was cut and no write was lost,
// except for the step's `victims`. A stop of all servers may also lose what is only in memory.
// An application with Mandoline's store may lose no write in any step, not even a victim's.
// With backhaul, a crash may also break requests for the keys of other gates, but lose none of their writes.

import { rmSync, writeFileSync } from "node:fs";
import { KEYS } from "./client.mjs";

/**
 * @import { Application, Router } from "./types.js"
 * @import { Week } from "./week.mjs"
 */

/** Longer than a lease, so a gate cannot just sit it out. */
const STORE_AWAY_SECONDS = 8;
/** Requests wait 10 s for the database, and that includes its recovery from a crash. */
const POSTGRES_AWAY_SECONDS = 5;
/** Twice the lease. */
const ABSENCE_SECONDS = 10;
/** Several times as many as the gates of an application may have: see `MAX_KEYS`. */
const CRAWLED_KEYS = 2_000;
/** Each of these costs a write in the database. They too overfill the gates: see `MAX_STORED_KEYS`. */
const CRAWLED_STORED_KEYS = 250;
/** A gate tries a canary only if it has had this many responses of late. */
const CANARY_RESPONSES = 3;

/** @type {import("./types.js").Step[]} */
export const STEPS = [
  { name: "join", run: join, check: (week) => week.router.checkAlarm(false) },
  { name: "deploy", run: deploy, check: (week) => week.router.checkAlarm(false) },
  { name: "reload", run: reload, check: (week) => week.router.checkAlarm(false) },
  { name: "crawler", run: crawl, check: (week) => week.router.checkAlarm(false), fillsGates: true },
  { name: "absence", run: freeze, check: checkNoLoss },
  { name: "bad-release", run: deployBadRelease, check: checkNoLoss },
  { name: "store-away", run: drainWithoutStore, check: (week) => week.router.checkAlarm(false) },
  { name: "crash", run: crash, check: checkCrash, breaksBackhaul: true },
  { name: "gate-dies", run: killGates, needs: (_, router) => router.hasBackhaul, breaksBackhaul: true },
  { name: "proxy-stops", run: (week) => restartProxies(week, "SIGTERM"), needs: reliesOnProxy },
  { name: "proxy-dies", run: (week) => restartProxies(week, "SIGKILL"), needs: reliesOnProxy },
  { name: "stop-in-order", run: stopInOrder, stopsAllServers: true },
  // Without assigners a gate has only its lease, and must cut answers that take longer.
  { name: "stop-at-once", run: stopAtOnce, stopsAllServers: true, hasOnlyShortAnswers: true },
];

/** @param {Week} week */
function join(week) {
  return week.forEachApplication(async (_, application) => {
    const server = week.addServer(application);
    await week.router.startServer(server);
    await week.router.untilHasKeys(server);
  });
}

/** @param {Week} week */
function deploy(week) {
  return week.forEachApplication(async (servers) => {
    for (const server of servers) {
      await week.router.stopServer(server);
      await week.router.startServer(server);
    }
  });
}

/** All servers of an application at once. Twelve starts would take both cores of CI for seconds. @param {Week} week */
async function reload(week) {
  // A reload is a feature of the gate. Servers that link the library deploy by rolling restart.
  const gated = week.applications.filter((application) => !application.isLinked);
  for (const application of gated) await week.router.reload(week.serversOf(application));
}

/** Asks for keys that do not exist, where they could push out the state of others. @param {Week} week */
async function crawl(week) {
  for (const { port, isStored } of week.applications.filter((it) => it.isStored || isCarriedByGate(it))) {
    for (let number = 0; number < (isStored ? CRAWLED_STORED_KEYS : CRAWLED_KEYS); number++) {
      // Some applications have their key in the path, and others in the query.
      await (await fetch(`http://127.0.0.1:${port}/missing-${number}?room=missing-${number}`)).arrayBuffer();
    }
  }
}

/** @param {Application} application */
function isCarriedByGate({ isOnlyInMemory, isLinked }) {
  return isOnlyInMemory && !isLinked;
}

/** Freezes one server of each application without its own database. Its requests may fail. @param {Week} week */
function freeze(week) {
  return week.forEachApplication(async ([server], application) => {
    if (!application.isOnlyInMemory && !application.isStored) return;
    await week.router.untilHasKeys(server);
    week.addVictims(application, await week.router.freeze(server, ABSENCE_SECONDS));
  });
}

/** The new version passes its health check, and answers 500. @param {Week} week */
async function deployBadRelease(week) {
  for (const application of week.applications.filter((it) => it.hasBadRelease)) {
    const [server] = week.serversOf(application);
    await week.router.untilHasKeys(server);
    if (application.isStored) await causeResponses(week, application);
    writeFileSync("bad-release", "");
    week.addVictims(application, await week.router.tryBadRelease(server, () => rmSync("bad-release")));
  }
}

/**
 * Reads all keys, because players with open sockets may cause too few responses for a canary.
 * @param {Week} week
 * @param {Application} application
 */
async function causeResponses(week, application) {
  const clients = week.clients.filter((client) => client.application === application);
  for (let round = 0; round < CANARY_RESPONSES; round++) {
    await Promise.all(clients.map((client) => application.read(client)));
  }
}

/** The victims' requests may fail, but their state has to survive. @param {Week} week */
async function checkNoLoss(week) {
  for (const { kind, client, detail } of week.events) {
    // The week itself reports each loss of a stored application.
    if (kind !== "lost" || client.application.isStored) continue;
    week.router.misses.push(`${client.key} of ${client.application.name}: lost: ${detail}`);
  }
  await week.router.checkAlarm(false);
}

/** @param {Week} week */
async function drainWithoutStore(week) {
  await week.forEachApplication(([server]) => week.router.untilHasKeys(server));
  await Promise.all([
    week.store.goAway(STORE_AWAY_SECONDS),
    week.postgres?.goAway(POSTGRES_AWAY_SECONDS),
    week.forEachApplication(([server]) => week.router.drain(server)),
  ]);
  await week.forEachApplication(([server]) => week.router.undrain(server));
}

/** @param {Week} week */
function crash(week) {
  // The first server may be empty after its drain.
  return week.forEachApplication(async ([, server], application) => {
    await week.router.untilHasKeys(server);
    week.addVictims(application, await week.router.crash(server));
    await week.router.startServer(server);
  });
}

/** @param {Week} week */
async function checkCrash(week) {
  const unprotected = week.applications.filter((it) => !it.isStored);
  // This shows that the zeros of the other steps mean something.
  const losers = week.events.filter(({ kind }) => kind === "lost").map(({ client }) => client.application);
  for (const { name, isOnlyInMemory } of unprotected) {
    // One that has just stored its keys loses nothing, so any other with a store will do.
    const hasLost = losers.some((it) => it.isOnlyInMemory === isOnlyInMemory);
    if (!hasLost) throw new Error(`the audit saw no loss after the crash of ${name}`);
  }
  if (unprotected.length > 0) await week.router.checkAlarm(true);
}

/**
 * The sockets that a gate forwards end with it, and their rooms at the other gates have to survive that.
 * @param {Week} week
 */
function killGates(week) {
  return week.forEachApplication(async (servers, application) => {
    // The earlier steps have closed the sockets through the first two gates, so the last one forwards the most.
    const server = servers[servers.length - 1];
    week.addVictims(application, await week.router.crash(server, { withGate: true }));
    await week.router.startServer(server);
  });
}

/**
 * Only Mandoline's proxy lets a gate tell the proxy's end from the departure of all players.
 * @param {Application} application
 * @param {Router} router
 */
function reliesOnProxy({ deletesEmptyRooms }, { hasBackhaul }) {
  return deletesEmptyRooms && !hasBackhaul;
}

/**
 * All sockets close, so each room sees its last player leave. A player who returns too early is refused.
 * @param {Week} week
 * @param {NodeJS.Signals} signal
 */
function restartProxies(week, signal) {
  return week.forEachApplication(async (_, application) => {
    if (!application.deletesEmptyRooms) return;
    week.addVictims(application, KEYS);
    await week.router.restartProxy?.(application, signal);
  });
}

/** @param {Week} week */
function stopInOrder(week) {
  return week.outage.during(async () => {
    await week.router.stopInOrder();
    // The next step would have to wait for the end of new long answers.
    week.allowsLongAnswers = false;
    await week.router.start(week.servers);
  });
}

/** @param {Week} week */
function stopAtOnce(week) {
  return week.outage.during(async () => {
    await week.router.stopAtOnce();
    await week.router.start(week.servers);
  });
}
