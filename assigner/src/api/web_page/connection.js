// The connection to the cluster: a stream of its data, from this node or after a failover from another one.

import { answers, FAILOVER_QUERY, OtherNodes } from "./failover.js";
import { forgetToken, storedToken } from "./sign_in.js";

/**
 * @typedef {{node: number, address: string, role: string, answers: boolean}} Node
 * @typedef {{name: string, job: string, node: number, what: string, advice: string, seconds: number}} Alarm
 * @typedef {{id: string, job: string | null, scope: string, why: string, seconds: number, releasing: boolean}} Pause
 * @typedef {{name: string, exclusive: boolean, tasks: number, slices: number, load: number | null,
 *   state?: {name: string, why: string, advice: string}}} JobLine
 * @typedef {{at: number, by: string, generation?: string, slice: string, from: string, to: string, reason: string,
 *   load: number}} Move
 * @typedef {[reason: string, moves: number][]} Reasons
 * @typedef {{generation: string, at: number, by: string, moves: number, reasons: Reasons, load: number}} Round
 * @typedef {{name: string, address: string, slices: number, load: number | null, of_mean: number | null,
 *   keys: number, draining: boolean, drained: boolean, connected: boolean, reloaded_share: number | null,
 *   fault: string | null, limited: string | null,
 *   store: {text: string, is_failing: boolean} | null, zone: string | null, revision: string, began: number | null,
 *   session: number}} Task
 * @typedef {{from: string | null, to: string, phase: string, slices: number}} MovingSlices
 * @typedef {[minute: number, loads: number[], busiest?: number | null]} HeatColumn
 * @typedef {{key: string, load: number, share: number, tasks: string[]}} HotKey
 * @typedef {{name: string, what: string, advice: string, seconds?: number | null, is_bad?: boolean}} Hint
 * @typedef {{name: string, version: number, generation: string, tasks: number, slices: number,
 *   deploys?: Hint[], deploys_omitted?: number,
 *   load: number | null, hold: string | null, next_moves: number | null, next_reasons: Reasons | null,
 *   ceiling: number | null, curve: number[], busiest: Task[], moves: Move[], rounds: Round[],
 *   idlest: Task | null, busiest_now: number | null, hot: HotKey[], hints: Hint[], callers: number | null,
 *   move_marks: [minute: number, reason: string, count: number][], now: number[], heat: HeatColumn[],
 *   incidents: Hint[], gone: {name: string, why: string, at: number}[], notable: Task[],
 *   moving: MovingSlices[], slices_moving: number, task_loads: [at: number, loads: Record<string, number>][]}} Job
 * @typedef {{cluster: string | null, leader: number | null, at: number, nodes: Node[], jobs: JobLine[],
 *   pauses: Pause[], alarms: Alarm[], job?: Job, caller: string | null}} ClusterData
 * @typedef {{source: {node: number, others: string[], caller: string | null}, data: Omit<ClusterData, "caller">}} News
 * @typedef {{kind: "connected" | "lost" | "token" | "refused", text: string}} ConnectionState
 */

/** A node sends something every two seconds. */
const SILENCE_MS = 8_000;
const RETRY_MS = 500;

/** Sends a request with the token, if the user has entered one.
 * @param {string} url
 * @param {AbortSignal} [signal]
 */
export function ask(url, signal) {
  const token = storedToken();
  return fetch(url, { headers: token ? { authorization: `Bearer ${token}` } : {}, cache: "no-store", signal });
}

/** Returns the reason in a refusal.
 * @param {Response} response
 * @returns {Promise<string>}
 */
export async function reason(response) {
  const page = await response.json().catch(() => ({}));
  return page.error ?? `the node answers ${response.status}`;
}

export class Connection {
  /** @type {AbortController} */
  #current = new AbortController();
  #others = new OtherNodes();

  /**
   * @param {(news: News) => void} receive
   * @param {(state: ConnectionState) => void} report
   */
  constructor(receive, report) {
    this.receive = receive;
    this.report = report;
  }

  /** Follows the cluster and one job, or only the cluster.
   * @param {string} job
   */
  follow(job) {
    this.#current.abort();
    this.#current = new AbortController();
    this.#run(job, this.#current.signal);
  }

  /**
   * @param {string} job
   * @param {AbortSignal} signal
   */
  async #run(job, signal) {
    while (!signal.aborted) {
      const { status, text } = await this.#stream(job, signal);
      const isLost = status === 0 || status >= 500;
      // The page answers a refusal with another request, so this also keeps it from asking without end.
      if (!isLost && status !== 401) await pause();
      if (signal.aborted) return;

      // A node ends a stream when it stops, or when the job or a permission is gone. The next request tells which.
      if (status === 200) continue;
      this.report({ kind: isLost ? "lost" : status === 401 ? "token" : "refused", text });
      if (!isLost || (await this.#failOver(status !== 0, signal))) return;
      await pause();
    }
  }

  /** Reads one stream to its end. Returns the status of the response, or 0 if the node is gone or silent.
   * @param {string} job
   * @param {AbortSignal} cancelled
   */
  async #stream(job, cancelled) {
    const silence = new AbortController();
    const signal = AbortSignal.any([cancelled, silence.signal]);
    let timer = 0;
    const restartTimer = () => {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_MS);
    };
    try {
      restartTimer();
      const response = await ask(`api/events?job=${encodeURIComponent(job)}`, signal);
      if (!response.ok || !response.body) return { status: response.status, text: await reason(response) };
      for await (const event of events(response.body)) {
        restartTimer();
        if (event.startsWith("data: ")) await this.#deliver(JSON.parse(event.slice("data: ".length)), signal);
      }
      return { status: 200, text: "" };
    } catch {
      const search = this.#others.addresses.length > 0 ? ", looking for another" : "";
      return { status: 0, text: `no answer from this node${search}` };
    } finally {
      clearTimeout(timer);
      silence.abort();
    }
  }

  /**
   * @param {News} news
   * @param {AbortSignal} signal
   */
  async #deliver(news, signal) {
    await this.#others.update(news.source.others, signal);
    if (signal.aborted) return;
    this.report({ kind: "connected", text: `connected to n${news.source.node}` });
    this.receive(news);
  }

  /** Goes to the page of another node and returns true, or waits until this node answers again. A busy node comes last.
   * @param {boolean} isBusy
   * @param {AbortSignal} signal
   */
  async #failOver(isBusy, signal) {
    while (!signal.aborted) {
      if (!isBusy && (await answers("/livez"))) break;
      const origin = await this.#others.find();
      if (origin && !signal.aborted) {
        // A sign-out on the other node's page could not reach the token that is stored for this one.
        forgetToken();
        location.replace(`${origin}/ui/${FAILOVER_QUERY}${location.hash}`);
        return true;
      }
      if (isBusy) break;
      await pause();
    }
    return false;
  }
}

/** Splits a stream into its events.
 * @param {ReadableStream<Uint8Array>} body
 */
async function* events(body) {
  const reader = body.getReader();
  const decoder = new TextDecoder();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const complete = (rest + decoder.decode(chunk.value, { stream: true })).split("\n\n");
    rest = complete.pop() ?? "";
    yield* complete;
  }
}

const pause = () => new Promise((resolve) => setTimeout(resolve, RETRY_MS));
