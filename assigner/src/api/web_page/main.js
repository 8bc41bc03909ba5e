// The page of a cluster: it shows the view that the address names, and keeps it up to date.

import { Connection } from "./connection.js";
import { element, length, printable, setText } from "./elements.js";
import { FAILOVER_QUERY } from "./failover.js";
import { JobView } from "./job.js";
import { Overview } from "./overview.js";
import { describeCaller, forgetToken, signInForm, storedToken } from "./sign_in.js";

/** @typedef {Overview | JobView | RefusedJob} View */

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const [main, status, age, alarms, caller, signOut] = ["main", "connection", "age", "alarms", "caller", "sign-out"].map(
  byId,
);

const FAILOVER_REASON =
  "The assigner that you used is not available, so this is the page of another one. " +
  "A token is never passed from one address to another, so you have to enter it again.";

/** Stands in for the view of a job that does not exist, or that the user may not see. */
class RefusedJob {
  /** @param {string} why */
  constructor(why) {
    const section = element("section", {}, element("p", {}, why));
    section.append(element("p", {}, "The job appears here as soon as it exists and you may see it."));
    this.elements = [heading(), section];
  }

  update() {}
}

/** The job that the address names. It is empty for the cluster. */
let job = "";
/** @type {View} */
let view = new Overview();
/** The latest data, the view that has shown it, and when it arrived.
 * @type {{data: import("./connection.js").ClusterData, view: View, at: number} | undefined} */
let latest;
let isLost = false;
let hasFailedOver = location.search === FAILOVER_QUERY;

const connection = new Connection(receive, report);

/** @param {import("./connection.js").News} news */
function receive(news) {
  const data = { ...news.data, caller: news.source.caller };
  hasFailedOver = false;
  setText(caller, describeCaller(data.caller));

  // Most clusters have one job, and a table with one row would only cost a click.
  if (["", "#/"].includes(location.hash) && data.jobs.length === 1) {
    location.replace(`#/job/${encodeURIComponent(data.jobs[0].name)}`);
    return;
  }
  if (view instanceof RefusedJob && (job === "" || data.jobs.some(({ name }) => name === job))) {
    show();
    return;
  }

  latest = { data, view, at: Date.now() };
  showData(data);
  const count = data.alarms.length;
  alarms.hidden = count === 0;
  setText(alarms, count === 1 ? "1 alarm" : `${count} alarms`);
  if (performance.getEntriesByName("first-data").length === 0) performance.mark("first-data");
}

/** @param {import("./connection.js").ConnectionState} state */
function report({ kind, text }) {
  isLost = kind === "lost";
  if (kind === "token") {
    askToken(text);
  } else if (kind === "refused") {
    // The cluster's data says when the job is back.
    view = new RefusedJob(text);
    latest = undefined;
    showMessage(...view.elements);
    connection.follow("");
  } else {
    setText(status, text);
    status.className = isLost ? "bad" : "";
    if (isLost) showLastKnown();
  }
}

/** Shows the view that the address names: `#/job/NAME`, or else the cluster. */
function show() {
  const [, kind, name = ""] = location.hash.split("/");
  job = kind === "job" ? decodeName(name) : "";
  document.title = job ? `${printable(job)} - Mandoline` : "Mandoline";
  signOut.hidden = !storedToken();

  // The view of a job has collected its history, which the latest data alone lacks.
  if (isLost && latest?.data.job?.name === job) view = latest.view;
  else view = job ? new JobView(job) : new Overview();
  if (isLost) showLastKnown();
  else showMessage(element("p", {}, "Loading"));
  connection.follow(job);
}

/** Shows the latest data, if it covers this view. */
function showLastKnown() {
  if (latest && (job === "" || latest.view === view)) {
    showData(latest.data);
    return;
  }
  const why = "There is no data to show, because no assigner has sent any. The page keeps trying.";
  showMessage(heading(), element("p", {}, why));
}

/** @param {import("./connection.js").ClusterData} data */
function showData(data) {
  if (!view.elements[0].isConnected) main.replaceChildren(...view.elements);
  // Charts take their colours from the style, so this comes first.
  setStale(isLost);
  view.update(data);
}

/** @param {HTMLElement[]} elements */
function showMessage(...elements) {
  main.replaceChildren(...elements);
  setStale(false);
}

/** @param {boolean} isStale */
function setStale(isStale) {
  main.classList.toggle("stale", isStale);
  age.hidden = !isStale;
  updateAge();
}

function updateAge() {
  if (latest && !age.hidden) setText(age, `The data below is ${length((Date.now() - latest.at) / 1_000)} old`);
}

/** @param {string} why */
function askToken(why) {
  forgetUser();
  setText(status, "not signed in");
  status.className = "";
  showMessage(element("h1", {}, "Sign in"), signInForm(hasFailedOver ? [FAILOVER_REASON, why] : [why], show));
  main.querySelector("input")?.focus();
}

/** Forgets the token, and all data that the page has received with it. */
function forgetUser() {
  forgetToken();
  latest = undefined;
  setText(caller, "");
  signOut.hidden = alarms.hidden = true;
}

function heading() {
  return element("h1", {}, job ? `Job ${job}` : "Cluster");
}

/** @param {string} name */
function decodeName(name) {
  try {
    return decodeURIComponent(name);
  } catch {
    return name;
  }
}

document.querySelector(".skip")?.addEventListener("click", (event) => {
  // The address names the view, so it stays.
  event.preventDefault();
  main.focus();
});
signOut.addEventListener("click", () => {
  forgetUser();
  show();
});
addEventListener("hashchange", () => {
  show();
  main.focus();
});
// Without updates, nothing else would draw the charts in the other colours.
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => isLost && showLastKnown());
if (hasFailedOver) history.replaceState(null, "", location.pathname + location.hash);
setInterval(updateAge, 1_000);
show();
