// The overview: alarms, jobs, nodes and pauses.

import { element, exactLength, length, number, orUnknown, section, setText, Table } from "./elements.js";

/** @typedef {import("./connection.js").ClusterData} ClusterData */

/** A list with more jobs than this has a search. */
const JOBS_WITHOUT_SEARCH = 10;

/** The states that need an operator. A job that never had a task is no problem. */
const BAD_STATES = ["paused", "degraded", "failing", "unknown"];

/** Returns the state of a job, as its assigner has judged it. A leader of 0.1.1 sends none.
 * @param {import("./connection.js").JobLine} [job]
 */
export function jobState(job) {
  const { name, why, advice } = job?.state ?? { name: "unknown", why: "", advice: "" };
  return { text: name.replaceAll("_", " "), mark: BAD_STATES.includes(name) ? "bad" : "", why, advice };
}

/** The list of alarms, also of a single job. */
export class AlarmList {
  constructor() {
    this.list = element("ul");
    this.element = section("Alarms", { class: "wide alarms", hidden: "" }, this.list);
    this.shown = "";
  }

  /** @param {import("./connection.js").Alarm[]} alarms */
  update(alarms) {
    const text = JSON.stringify(alarms.map(({ seconds, ...rest }) => ({ ...rest, for: length(seconds) })));
    if (text === this.shown) return;
    this.shown = text;
    this.element.hidden = alarms.length === 0;
    const items = alarms.map((alarm) => {
      const about = alarm.job ? `job ${alarm.job}: ` : "";
      const what = `${about}${alarm.what}, for ${length(alarm.seconds)}.`;
      return element(
        "li",
        {},
        element("strong", {}, alarm.name),
        ` ${what}`,
        element("br"),
        `What to do: ${alarm.advice}`,
      );
    });
    this.list.replaceChildren(...items);
  }
}

/** The pauses that hold requests in the proxies. It is hidden while there are none. */
export class PauseList {
  constructor() {
    this.table = new Table("Pauses", ["Pause", "Requests", "Lasts at most", "Reason"]);
    this.element = element("section", { class: "wide", hidden: "" }, this.table.element);
  }

  /** @param {import("./connection.js").Pause[]} pauses */
  update(pauses) {
    this.element.hidden = pauses.length === 0;
    this.table.update(pauses.map((pause) => [pause.id, pause.scope, exactLength(pause.seconds), pause.why]));
  }
}

/** Explains an empty list of jobs. A caller with a name is not told whether other jobs exist.
 * @param {string | null} caller
 */
function explainNoJobs(caller) {
  if (!caller) return "The cluster has no job yet. Create one with `mandoline job apply`.";
  return `There is no job that ${caller} may see. That needs the permission \`call JOB\` in the cluster's access file.`;
}

export class Overview {
  constructor() {
    this.alarms = new AlarmList();
    /** @type {import("./connection.js").JobLine[]} */
    this.known = [];
    this.jobs = new Table("Jobs", ["Job", "State", "Tasks#", "Slices#", "Load per second#"]);
    this.noJobs = element("p");
    this.wanted = element("input", { type: "search", autocomplete: "off", spellcheck: "false" });
    this.wanted.addEventListener("input", () => this.#updateJobs());
    this.search = element("label", { hidden: "" }, "Find a job", this.wanted);
    this.nodes = new Table("Assigners", ["Node", "Address", "Role", "Reachable"]);
    this.pauses = new PauseList();
    this.elements = [
      element("h1", {}, "Cluster"),
      this.alarms.element,
      element("section", { class: "wide" }, this.search, this.jobs.element, this.noJobs),
      element("section", {}, this.nodes.element),
      this.pauses.element,
    ];
  }

  /** @param {ClusterData} data */
  update(data) {
    this.alarms.update(data.alarms);
    this.known = data.jobs;
    this.jobs.element.hidden = data.jobs.length === 0;
    this.noJobs.hidden = data.jobs.length > 0;
    setText(this.noJobs, explainNoJobs(data.caller));
    this.search.hidden = data.jobs.length <= JOBS_WITHOUT_SEARCH;
    this.#updateJobs();
    this.nodes.update(
      data.nodes.map((node) => [
        `n${node.node}`,
        node.address,
        node.role,
        node.answers || data.leader === null ? (node.answers ? "yes" : "unknown") : { text: "no", mark: "bad" },
      ]),
    );
    this.pauses.update(data.pauses);
  }

  #updateJobs() {
    const wanted = this.search.hidden ? "" : this.wanted.value.trim().toLowerCase();
    const found = this.known.filter((job) => job.name.toLowerCase().includes(wanted));
    this.jobs.update(
      found.map((job) => [
        { text: job.name, href: `#/job/${encodeURIComponent(job.name)}` },
        jobState(job),
        number(job.tasks),
        number(job.slices),
        orUnknown(job.load),
      ]),
    );
  }
}
