// The example of docs/keep-state.md#a-whole-application, started by its one command, in two tabs of Chromium.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { chromium } from "playwright-core";
import { PROGRAM } from "../node/process.mjs";
import { until } from "../node/wait.mjs";
import { file } from "./cluster.mjs";

const PAGE = "http://127.0.0.1:8080/notes";
const owner = async () => (await (await fetch("http://127.0.0.1:7400/api/v1/jobs/rooms/owner?key=notes")).json()).task;

/** Runs a function while the example runs, and ends the example as Ctrl-C does. */
async function withExample(folder, use) {
  const data = { STORE: join(folder, "store"), CLUSTER: join(folder, "assigner") };
  const env = { ...process.env, ...data, PATH: `${dirname(PROGRAM)}:${process.env.PATH}` };
  const example = spawn(file("../../examples/rooms/run"), { env, stdio: ["ignore", "ignore", "inherit"] });
  const ended = once(example, "exit");
  try {
    const tasks = () => JSON.parse(execFileSync(PROGRAM, ["task", "list", "--json"], { stdio: "pipe" }));
    await until("both servers", () => tasks().filter((task) => task.slices > 0).length === 2);
    await until("the page", async () => (await fetch(PAGE)).ok);
    await use();
  } finally {
    example.kill("SIGINT");
    await ended;
  }
  assert.equal(example.exitCode, 0);
}

test("two tabs agree after their server is drained, and the text outlasts the example", async (context) => {
  const folder = mkdtempSync(join(tmpdir(), "rooms-"));
  const args = ["--disable-background-networking", "--disable-component-update"];
  const browser = await chromium.launch({ executablePath: process.env.MANDOLINE_CHROMIUM, args });
  context.after(async () => {
    await browser.close();
    rmSync(folder, { recursive: true });
  });
  const open = async () => {
    const tab = await browser.newPage();
    await tab.goto(PAGE);
    await tab.getByText("(connected)").waitFor();
    return tab.getByRole("textbox");
  };
  const shows = (tab, text) => until(`a tab to show ${text}`, async () => (await tab.inputValue()) === text);

  await withExample(folder, async () => {
    const [left, right] = [await open(), await open()];
    await left.pressSequentially("one");
    await shows(right, "one");
    const before = await owner();
    execFileSync(PROGRAM, ["task", "drain", before, "--wait"]);
    assert.notEqual(await owner(), before);
    await right.press("End");
    await right.pressSequentially(" two");
    await shows(left, "one two");
    await left.press("Home");
    await left.pressSequentially("🎵 ");
    await shows(right, "🎵 one two");
    for (const tab of [left, right]) await tab.page().close();
  });
  await withExample(folder, async () => shows(await open(), "🎵 one two"));
});
