// The times in which the week itself keeps something from working.

export class Outage {
  #endedAt = Number.NEGATIVE_INFINITY;

  /** @param {() => Promise<void>} work */
  async during(work) {
    this.#endedAt = Number.POSITIVE_INFINITY;
    await work();
    this.#endedAt = performance.now();
  }

  /**
   * Whether a request that ends at this moment has met the outage.
   * @param {number} beganAt
   */
  overlaps(beganAt) {
    return beganAt <= this.#endedAt;
  }
}
