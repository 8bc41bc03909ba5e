// What balancing, joins, drains, reloads, stops and an ejection do to the sessions of docs/sessions.md.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import WebSocket from "ws";
import { until } from "../node/wait.mjs";
import { Dev, file, meanwhile, repeat, Visitor } from "./dev.mjs";

/** The requests of a client that never returns its cookie. The step `session-apps` sends a million. */
const CRAWLS = Number(process.env.MANDOLINE_CRAWLS ?? 3_000);
/** A response with a cookie delays a drain by five minutes, which only that step has. */
const CRAWLED_PATH = process.env.MANDOLINE_CRAWLS ? "/" : "/robots.txt";
const SERVICE = ["--service", "service.yaml"];

function startApp(context, fields = {}, options = []) {
  const service = { job: "app", session_cookie: "server", command: ["node", file("server.mjs")], ...fields };
  return Dev.start(context, { "service.yaml": JSON.stringify(service), version: "one" }, [...SERVICE, ...options]);
}

const sum = (visitors, field) => visitors.reduce((total, visitor) => total + visitor[field], 0);
const harm = (visitors) => ({ resets: sum(visitors, "resets"), failures: sum(visitors, "failures") });
const NO_HARM = { resets: 0, failures: 0 };

/** Returns a function that lets the next visitor make a request. */
function inTurn(visitors) {
  let turn = 0;
  return () => Promise.all([visitors[turn++ % visitors.length].visit(), sleep(20)]);
}

describe("sessions", { concurrency: 2 }, () => {
  test("a drain with 5,000 sessions and steady arrivals ends, and reports those that it reset", async (context) => {
    const dev = await startApp(context, { finish_within: "8s" });
    const visitors = await repeat(5_000, () => Visitor.live(dev.url));
    const draining = dev.run("task", "drain", "server-1", "--wait");
    await until("the drain to wait", async () => (await dev.task("server-1")).waits_for?.includes("live sessions"));

    const arrivals = [];
    const arrive = async () => arrivals.push(await Visitor.live(dev.url)) && sleep(20);
    const { code, stdout, stderr } = await meanwhile(arrive, () => draining);
    assert.equal(code, 1, stdout + stderr);
    await repeat(visitors.length, (number) => visitors[number].visit());
    await repeat(arrivals.length, (number) => arrivals[number].visit());

    const reported = Number(/is drained, but it reset (\d+) live sessions/.exec(stdout + stderr)?.[1]);
    context.diagnostic(
      `${reported} of 5,000 sessions were reset, and ${sum(arrivals, "resets")} of ${arrivals.length} arrivals`,
    );
    assert.ok(reported > 1_000, stdout + stderr);
    assert.deepEqual(harm([...visitors, ...arrivals]), { resets: reported, failures: 0 });
    assert.deepEqual(harm(arrivals), NO_HARM);
  });

  test("an ejected server keeps its sessions until it recovers", async (context) => {
    const dev = await startApp(context);
    const visitors = await repeat(60, () => Visitor.live(dev.url));
    const { server } = visitors[0].last;
    const others = visitors.filter((visitor) => visitor.last.server !== server);
    dev.write(`broken-${server}`, "");

    await meanwhile(inTurn(visitors), async () => {
      await until("the ejection", async () => (await dev.run("check")).stdout.includes("tasks_failing"));
      await until("its moves", async () => (await dev.tasks()).some((task) => task.waits_for?.includes("live")));
    });
    await repeat(visitors.length, (number) => visitors[number].visit());
    dev.remove(`broken-${server}`);
    await repeat(visitors.length, (number) => visitors[number].visit());
    assert.equal(sum(visitors, "resets"), 0);
    assert.deepEqual(harm(others), NO_HARM);
  });

  test("a session outlasts a reload before its second request", async (context) => {
    const dev = await startApp(context, {}, ["--tasks=1"]);
    const visitors = Array.from({ length: 30 }, () => new Visitor(dev.url));
    await repeat(30, (number) => visitors[number].visit());
    assert.equal((await dev.run("reload", "--no-canary", dev.gates[0])).code, 0);
    await repeat(30, (number) => visitors[number].visit());
    assert.deepEqual(harm(visitors), NO_HARM);
  });

  test("live sessions outlast uneven load and a join, and new ones reach the new server", async (context) => {
    const dev = await startApp(context);
    const visitors = await repeat(30, () => Visitor.live(dev.url));
    const servers = new Set(visitors.map((visitor) => visitor.last.server));
    // Cookies are random, so a skew over all sessions may still load the servers evenly, and then no move begins.
    const visit = inTurn(visitors.filter((visitor) => visitor.last.server === visitors[0].last.server));

    await meanwhile(visit, async () => {
      await until("a move to wait", async () => (await dev.tasks()).some((task) => task.waits_for?.includes("live")));
      await dev.join("server-4", SERVICE);
      await until("a session at the new server", async () => !servers.has((await Visitor.live(dev.url)).last.server));
    });
    await repeat(30, (number) => visitors[number].visit());
    assert.deepEqual(harm(visitors), NO_HARM);
    assert.equal(await dev.stop(), 0);
  });

  test("a reload tries new sessions, and the old server runs on until its own are idle", async (context) => {
    const dev = await startApp(context, { idle_after: "5s" }, ["--tasks=1"]);
    const visitors = await repeat(10, () => Visitor.live(dev.url));
    const reader = await Visitor.live(dev.url);
    const socket = new WebSocket(dev.url.replace("http", "ws"), { headers: { cookie: reader.cookie } });
    await once(socket, "open");
    const next = inTurn(visitors);
    const visitAndArrive = () => Promise.all([next(), new Visitor(dev.url).visit()]);

    await meanwhile(visitAndArrive, async () => {
      dev.write("version", "bad");
      const rejected = await dev.run("reload", dev.gates[0]);
      assert.equal(rejected.code, 1);
      assert.match(rejected.stdout + rejected.stderr, /fails more often than the old one/);

      dev.write("version", "two");
      const { code, stdout, stderr } = await dev.run("reload", dev.gates[0]);
      assert.equal(code, 0, stdout + stderr);
      assert.match(stdout + stderr, /runs on for \d+ live sessions, for 1h at most/);
      assert.equal((await Visitor.live(dev.url)).last.version, "two");
    });
    assert.deepEqual(harm(visitors), NO_HARM);
    assert.ok(visitors.every((visitor) => visitor.last.version === "one"));

    // The socket alone keeps its session live.
    await until("the others to go idle", async () =>
      (await dev.tasks()).some((it) => it.waits_for === "1 live session"),
    );
    socket.send("which version?");
    assert.equal(String(await once(socket, "message").then(([message]) => message)), "one");
    socket.close();
    await until("the old server to stop", async () => (await dev.tasks()).length === 1);
    assert.equal((await dev.run("check")).code, 0);
  });

  test("a reload resets the sessions that outlast its limit, and so does a stop", async (context) => {
    const dev = await startApp(context, {}, ["--tasks=1"]);
    const visitor = await Visitor.live(dev.url);
    dev.write("version", "two");
    assert.equal((await dev.run("reload", "--no-canary", "--finish-within=3s", dev.gates[0])).code, 0);
    await until("the new version", async () => (await visitor.visit()) && visitor.last.version === "two");
    assert.deepEqual(harm([visitor]), { resets: 1, failures: 0 });
    await until("the alarm", async () => (await dev.run("check")).stdout.includes("live sessions had to leave"));

    const gate = await dev.join("second", [...SERVICE, "--grace=3s"]);
    await until("a session there", async () => (await Visitor.live(dev.url)).last.server !== visitor.last.server);
    assert.equal(await gate.stop(), 1);
    assert.match(gate.log(), /sessions_reset/);
  });

  test("a client that never returns its cookie takes no room of visitors, and lets a drain end", async (context) => {
    const dev = await startApp(context, { max_keys: 100 });
    const statuses = new Set();
    const crawl = async () => {
      const response = await fetch(dev.url + CRAWLED_PATH);
      await response.arrayBuffer();
      statuses.add(response.status);
    };
    await repeat(CRAWLS, crawl);
    const { code, stdout, stderr } = await meanwhile(crawl, () => dev.run("task", "drain", "server-1", "--wait"));
    assert.equal(code, 0, stdout + stderr);
    assert.deepEqual([...statuses], [200]);

    const visitors = await repeat(30, () => Visitor.live(dev.url));
    await dev.run("task", "drain", "server-2");
    await until("the drain to wait", async () => (await dev.task("server-2")).waits_for?.includes("live session"));
    assert.equal(sum(visitors, "failures"), 0);
  });
});
