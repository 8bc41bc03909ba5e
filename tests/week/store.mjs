// The database of all servers: a folder behind a link, so that it can go away in one step.

import { mkdirSync, renameSync, symlinkSync } from "node:fs";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { Outage } from "./outage.mjs";

export class Store {
  outage = new Outage();

  constructor() {
    mkdirSync("stored");
    link("stored");
  }

  /**
   * Creates the folder of an application, and returns its path.
   * @param {string} name
   */
  createFolder(name) {
    mkdirSync(`store/${name}`, { recursive: true });
    return resolve("store", name);
  }

  /** @param {number} seconds */
  goAway(seconds) {
    return this.outage.during(async () => {
      // A server could create a missing folder, but nothing works below a device.
      link("/dev/null");
      await sleep(seconds * 1000);
      link("stored");
    });
  }
}

/** @param {string} target */
function link(target) {
  symlinkSync(target, "store.new");
  renameSync("store.new", "store");
}
