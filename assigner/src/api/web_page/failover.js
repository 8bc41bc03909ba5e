// The search for another node when this one is gone.
//
// The security policy of a page names the nodes that existed when the page was loaded, and cannot change. A worker has
// a policy of its own. So a worker asks the other nodes, and the page loads a new one whenever the nodes change.

/** The query that tells the page of the next node why the user has arrived there. */
export const FAILOVER_QUERY = "?failover";

export class OtherNodes {
  /** @type {string[]} */
  addresses = [];
  /** @type {Worker | undefined} */
  #probe;

  /** Loads a worker that may ask these nodes. If that fails, the previous worker and its nodes stay.
   * @param {string[]} addresses
   * @param {AbortSignal} signal
   */
  async update(addresses, signal) {
    if (addresses.join() === this.addresses.join()) return;
    const probe = new Worker("probe.js", { type: "module" });
    const isReady = await new Promise((resolve) => {
      probe.addEventListener("message", () => resolve(true));
      probe.addEventListener("error", () => resolve(false));
      signal.addEventListener("abort", () => resolve(false));
    });
    (isReady ? this.#probe : probe)?.terminate();
    if (isReady) [this.#probe, this.addresses] = [probe, addresses];
  }

  /** Returns the origin of a node that answers, if there is one. */
  async find() {
    for (const address of this.addresses) {
      const origin = `${location.protocol}//${address}`;
      const { port1, port2 } = new MessageChannel();
      this.#probe?.postMessage(`${origin}/livez`, [port2]);
      const isUp = await new Promise((resolve) => {
        port1.onmessage = ({ data }) => resolve(data);
      });
      port1.close();
      if (isUp) return origin;
    }
    return undefined;
  }
}

/** Returns true if a server answers, whatever it says. The request has no token.
 * @param {string} url
 */
export async function answers(url) {
  try {
    await fetch(url, { mode: "no-cors", cache: "no-store", signal: AbortSignal.timeout(1_000) });
    return true;
  } catch {
    return false;
  }
}
