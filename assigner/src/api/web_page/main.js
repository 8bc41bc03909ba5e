// The page of a cluster: it shows the view that the address names, and keeps it up to date.

import { Connection, enterToken } from "./connection.js";
import { element, printable, setText } from "./elements.js";
import { JobView } from "./job.js";
import { Overview } from "./overview.js";

const main = /** @type {HTMLElement} */ (document.getElementById("main"));
const status = /** @type {HTMLElement} */ (document.getElementById("connection"));
const alarms = /** @type {HTMLElement} */ (document.getElementById("alarms"));

/** @type {Overview | JobView} */
let view = new Overview();

const connection = new Connection(
  ({ data }) => {
    // Most clusters have one job, and a table with one row would only cost a click.
    if (["", "#/"].includes(location.hash) && data.jobs.length === 1) {
      location.replace(`#/job/${encodeURIComponent(data.jobs[0].name)}`);
      return;
    }
    if (!view.elements[0].isConnected) main.replaceChildren(...view.elements);
    view.update(data);
    const count = data.alarms.length;
    alarms.hidden = count === 0;
    setText(alarms, count === 1 ? "1 alarm" : `${count} alarms`);
    if (performance.getEntriesByName("first-data").length === 0) performance.mark("first-data");
  },
  ({ kind, text }) => {
    setText(status, text);
    status.className = kind === "connected" ? "" : "bad";
    if (kind === "token") askToken();
    if (kind === "refused") main.replaceChildren(element("h1", {}, "Not found"), element("p", {}, text));
  },
);

/** Asks for the token of the cluster. It stays in this tab. */
function askToken() {
  const input = element("input", { type: "password", name: "token", autocomplete: "off", required: "" });
  const form = element("form", {}, element("label", {}, "Token", input), element("button", {}, "Open"));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    enterToken(input.value.trim());
    show();
  });
  main.replaceChildren(element("h1", {}, "This cluster has a token"), element("section", {}, form));
  input.focus();
}

/** Shows the view that the address names: `#/job/NAME`, or else the cluster. */
function show() {
  const [, kind, name = ""] = location.hash.split("/");
  const job = kind === "job" ? decodeName(name) : "";
  view = job ? new JobView(job) : new Overview();
  document.title = job ? `${printable(job)} - Mandoline` : "Mandoline";
  connection.follow(job);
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
addEventListener("hashchange", () => {
  show();
  main.focus();
});
show();
