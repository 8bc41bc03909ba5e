// The processes and waits of `tests/node`, with the settings that the week needs.

import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { connect } from "node:net";
import { Process } from "../node/process.mjs";
import { until as poll } from "../node/wait.mjs";

/** A poll may start a process, so faster polls would cost much CPU time. */
const POLL_EVERY_MS = 500;

/**
 * Starts a process in a session of its own, as systemd does. Linux divides the CPU among sessions,
 * so each server gets its own share.
 * @param {string} name
 * @param {string[]} command
 * @param {Record<string, string>} variables
 */
export function startProcess(name, command, variables = {}) {
  return new Process(name, command, { variables, detached: true });
}

/**
 * Gives a process a larger share of the CPU, as if it had a host of its own. An assigner's debug build needs a fifth
 * of a core. With only an equal share it stalls whenever several servers start, and then leases run out.
 * @param {Process} process
 */
export function prioritise(process) {
  try {
    writeFileSync(`/proc/${process.pid}/autogroup`, "-10");
  } catch {
    // Only root may do this. On a machine that is not overloaded, the week passes without it.
  }
  return process;
}

/** @type {typeof poll} */
export const until = (what, look) => poll(what, look, POLL_EVERY_MS);

/** @param {number} port */
export function untilListens(port) {
  return until(`port ${port}`, async () => {
    const socket = connect(port, "127.0.0.1");
    await once(socket, "connect");
    return socket.destroy();
  });
}
