// Numbers the states of an entry, so that a gate with a store needs no GET after a response.

import { validateHeaderValue } from "node:http";

/** @import { Entry } from "./entry.js" */

/** All entries share this counter, so a number does not go back even if a PUT repeats its mark. */
let lastNumber = 0;

/**
 * Only an entry whose PUT had the header `mandoline-inline` has versions.
 * @template T
 */
export class Versions {
  #entry;
  #inlineMaxBytes;
  #number = 0;
  /** @type {string | undefined} The tag of the state that `#number` names. */
  #tag;
  /** Whether a response or a GET has carried that state. */
  #isSent = false;
  /** Whether the last packed state was too large for a response. Then only a GET packs, so no write packs twice. */
  #isLarge = false;
  /** Only a GET can tell the gate that the work has ended. Unlike `Entry.wasBusy`, this outlasts a refused eviction. */
  #wasBusy = false;

  /**
   * @param {Entry<T>} entry
   * @param {number} inlineMaxBytes
   */
  constructor(entry, inlineMaxBytes) {
    this.#entry = entry;
    this.#inlineMaxBytes = inlineMaxBytes;
  }

  /**
   * Returns the number of the current state. A state without a tag may differ from any other, so it gets a new one.
   * @param {string | undefined} tag
   */
  observe(tag) {
    if (tag === undefined || tag !== this.#tag) {
      this.#tag = tag;
      this.#number = ++lastNumber;
      this.#isSent = false;
    }
    return this.#number;
  }

  /**
   * Like `observe`, for a state that is packed. If it has no tag but is small, its bytes serve as one.
   * @param {string | undefined} tag
   * @param {Buffer} bytes
   */
  observePacked(tag, bytes) {
    this.#isLarge = bytes.length > this.#inlineMaxBytes;
    if (tag !== undefined || this.#isLarge) return this.observe(tag);
    return this.observe(`packed ${this.#entry.alarmText()} ${bytes.toString("latin1")}`);
  }

  /**
   * Returns the number for a GET.
   * @param {string | undefined} tag
   * @param {Buffer | undefined} bytes Nothing for a 304.
   */
  noteExport(tag, bytes) {
    const number = bytes ? this.observePacked(tag, bytes) : this.observe(tag);
    this.#isSent = true;
    this.#wasBusy = this.#entry.wasBusy;
    return number;
  }

  /** Returns the header lines for a response that is complete. Without any, the gate sends a GET. */
  headerLines() {
    try {
      return this.#wasBusy || this.#entry.isBusy() ? "" : this.#describeState();
    } catch {
      // The gate's GET meets the same error, and logs it.
      return "";
    }
  }

  #describeState() {
    const tag = this.#entry.tag();
    if (tag !== undefined) {
      this.observe(tag);
      if (this.#isSent || this.#isLarge) return this.#versionLine();
    } else if (this.#isLarge) {
      return "";
    }

    const bytes = this.#entry.pack();
    this.observePacked(tag, bytes);
    if (this.#isLarge) return tag === undefined ? "" : this.#versionLine();
    if (this.#isSent || bytes.length === 0) return this.#versionLine();

    const alarm = this.#entry.alarmText();
    if (alarm !== undefined) validateHeaderValue("mandoline-alarm", alarm);
    const alarmLine = alarm === undefined ? "" : `mandoline-alarm: ${alarm}\r\n`;
    this.#isSent = true;
    return `${this.#versionLine()}mandoline-state: ${bytes.toString("base64")}\r\n${alarmLine}`;
  }

  #versionLine() {
    return `mandoline-version: ${this.#number}\r\n`;
  }
}
