// The connection to the cluster: a stream of its data, and the search for another node when this one is gone.

/**
 * @typedef {{node: number, address: string, role: string, answers: boolean}} Node
 * @typedef {{name: string, job: string, node: number, what: string, advice: string, seconds: number}} Alarm
 * @typedef {{id: string, job: string | null, scope: string, why: string, seconds: number, releasing: boolean}} Pause
 * @typedef {{name: string, exclusive: boolean, tasks: number, slices: number, unserved: number, load: number | null,
 *   moves: number, frozen: boolean}} JobLine
 * @typedef {{at: number, by: string, generation?: string, slice: string, from: string, to: string, reason: string,
 *   load: number}} Move
 * @typedef {[reason: string, moves: number][]} Reasons
 * @typedef {{generation: string, at: number, by: string, moves: number, reasons: Reasons, load: number}} Round
 * @typedef {{name: string, address: string, slices: number, load: number | null, of_mean: number | null,
 *   keys?: number, draining: boolean, connected: boolean, avoided_by: number,
 *   limited?: string | null, store?: {text: string, is_failing: boolean} | null, zone?: string | null,
 *   revision?: string, began?: number | null, session?: number, reload?: "old" | "new" | null}} Task
 * @typedef {{from: string | null, to: string, phase: string, slices: number}} MovingSlices
 * @typedef {[minute: number, loads: number[], busiest?: number | null]} HeatColumn
 * @typedef {{key: string, load: number, share: number, tasks: string[]}} HotKey
 * @typedef {{name: string, what: string, advice: string}} Hint
 * @typedef {{name: string, version: number, generation: string, tasks: number, slices: number, unserved: number,
 *   frozen: boolean, load: number, hold: string | null, next_moves: number | null, next_reasons: Reasons | null,
 *   ceiling: number | null, curve: number[], busiest: Task[], moves: Move[], rounds: Round[],
 *   idlest: Task | null, busiest_now: number | null, hot: HotKey[], hints: Hint[], callers: number | null,
 *   move_marks: [minute: number, reason: string, count: number][], now: number[], heat: HeatColumn[],
 *   incidents: Hint[], gone: {name: string, why: string, at: number}[], notable: Task[],
 *   moving: MovingSlices[], slices_moving: number, task_loads: [at: number, loads: Record<string, number>][]}} Job
 * @typedef {{cluster: string | null, leader: number | null, at: number, nodes: Node[], jobs: JobLine[],
 *   pauses: Pause[], alarms: Alarm[], job?: Job}} ClusterData
 * @typedef {{node: number, data: ClusterData}} News
 * @typedef {{kind: "connected" | "lost" | "token" | "refused", text: string}} ConnectionState
 */

/** A node sends something every two seconds. */
const SILENCE_MS = 8_000;
const RETRY_MS = 500;
const TOKEN = "mandoline-token";

/** Sends a request with the token, if the user has entered one.
 * @param {string} url
 * @param {AbortSignal} [signal]
 */
export function ask(url, signal) {
  const token = sessionStorage.getItem(TOKEN);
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

/** @param {string} token */
export function enterToken(token) {
  sessionStorage.setItem(TOKEN, token);
}

export class Connection {
  /** @type {AbortController} */
  #current = new AbortController();
  /** @type {string[]} */
  #others = [];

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
      let busy = "";
      try {
        const response = await ask(`api/events?job=${encodeURIComponent(job)}`, signal);
        if (response.ok && response.body) {
          await this.#read(response.body, signal);
        } else if (response.status === 503) {
          busy = await reason(response);
        } else {
          const kind = response.status === 401 ? "token" : "refused";
          this.report({ kind, text: await reason(response) });
          return;
        }
      } catch {
        // The node is gone, or has closed the stream.
      }
      if (signal.aborted) return;
      this.report({ kind: "lost", text: busy || "no answer from this node, looking for another" });
      await this.#findNode(busy !== "", signal);
    }
  }

  /**
   * @param {ReadableStream<Uint8Array>} body
   * @param {AbortSignal} signal
   */
  async #read(body, signal) {
    const reader = body.getReader();
    const decoder = new TextDecoder();
    let text = "";
    while (!signal.aborted) {
      const silence = new Promise((resolve) => setTimeout(resolve, SILENCE_MS, { done: true, value: undefined }));
      const { done, value } = await Promise.race([reader.read(), silence]);
      if (done) {
        reader.cancel().catch(() => {});
        return;
      }
      const events = (text + decoder.decode(value, { stream: true })).split("\n\n");
      text = events.pop() ?? "";
      for (const event of events) {
        if (signal.aborted || !event.startsWith("data: ")) continue;
        /** @type {News} */
        const news = JSON.parse(event.slice("data: ".length));
        this.#others = news.data.nodes.filter((node) => node.node !== news.node).map((node) => node.address);
        this.report({ kind: "connected", text: `connected to n${news.node}` });
        this.receive(news);
      }
    }
  }

  /** Waits until this node answers again, or goes to the page of another one. A busy node comes last.
   * @param {boolean} isBusy
   * @param {AbortSignal} signal
   */
  async #findNode(isBusy, signal) {
    while (!signal.aborted) {
      if (!isBusy && (await answers("/livez"))) break;
      for (const address of this.#others) {
        const origin = `${location.protocol}//${address}`;
        if ((await answers(`${origin}/livez`)) && !signal.aborted) {
          location.replace(`${origin}/ui/${location.hash}`);
          // The other page needs a moment to load. Another attempt would begin anew.
          await pause();
          return;
        }
      }
      if (isBusy) break;
      await pause();
    }
    // A node that answers and closes the stream at once is not asked without end.
    await pause();
  }
}

const pause = () => new Promise((resolve) => setTimeout(resolve, RETRY_MS));

/** Returns true if a server answers, whatever it says.
 * @param {string} url
 */
async function answers(url) {
  try {
    await fetch(url, { mode: "no-cors", cache: "no-store", signal: AbortSignal.timeout(1_000) });
    return true;
  } catch {
    return false;
  }
}
