// Unchanged applications, each by its one command of docs/sessions.md: PHP, and Streamlit in Chromium.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";
import { until } from "../node/wait.mjs";
import { Dev, file, meanwhile, unevenly, Visitor } from "./dev.mjs";

const SESSIONS = 30;
const MINUTE_MS = 60_000;

/** Returns the options of the manual's command that has these words. */
function optionsOf(words) {
  const lines = readFileSync(file("../../docs/sessions.md"), "utf8").replaceAll("\\\n", "").split("\n");
  const line = lines.find((it) => it.startsWith("mandoline dev") && it.includes(words));
  return line.split(/ +/).slice(2);
}

/**
 * Runs two minutes of uneven load, with a join after the first. `open` begins a session, `use` fails
 * if its session was lost, and `serverOf` tells where a session is.
 */
async function check(context, name, words, { open, use, serverOf, close }) {
  const options = optionsOf(words);
  const dev = await Dev.start(context, { [name]: readFileSync(file(`app/${name}`)) }, options);
  const sessions = [];
  while (sessions.length < SESSIONS) sessions.push(await open(dev.url));
  const servers = new Set(await Promise.all(sessions.map(serverOf)));
  assert.equal(servers.size, 3);

  const pick = unevenly(sessions);
  let uses = 0;
  const load = () => Promise.all([use(pick()), sleep(20), uses++]);
  await meanwhile(load, async () => {
    await sleep(MINUTE_MS);
    await dev.join("server-4", ["--job=app", ...options]);
    await sleep(MINUTE_MS);
  });
  for (const session of sessions) await use(session);

  let arrivals = 0;
  await until("a new session at the new server", async () => {
    const session = await open(dev.url);
    const server = await serverOf(session);
    await close(session);
    arrivals += 1;
    return !servers.has(server);
  });
  context.diagnostic(`all ${SESSIONS} sessions survived ${uses} uses; arrival ${arrivals} reached the new server`);
  await Promise.all(sessions.map(close));
  assert.equal(await dev.stop(), 0);
}

test("PHP", (context) =>
  check(context, "index.php", "php -S", {
    open: (url) => Visitor.live(url),
    use: async (visitor) => {
      const { count } = visitor.last;
      assert.ok(await visitor.visit());
      assert.equal(visitor.last.count, count + 1);
    },
    serverOf: (visitor) => visitor.last.server,
    close: () => {},
  }));

test("Streamlit, with its WebSocket and uploads", async (context) => {
  const args = ["--disable-background-networking", "--disable-component-update"];
  const browser = await chromium.launch({ executablePath: process.env.MANDOLINE_CHROMIUM, args });
  context.after(() => browser.close());
  await check(context, "page.py", "streamlit run", {
    open: async (url) => {
      const session = { page: await browser.newPage(), clicks: 0, sockets: 0 };
      session.page.on("websocket", () => session.sockets++);
      await session.page.goto(url);
      await session.page.getByText("clicks: 0.").waitFor();
      return session;
    },
    use: async (session) => {
      const { page } = session;
      await page.getByRole("button", { name: "count" }).click();
      await page.getByText(`clicks: ${++session.clicks}.`).waitFor();
      const text = `file ${session.clicks}`;
      await page
        .locator("input[type=file]")
        .setInputFiles({ name: "a.txt", mimeType: "text/plain", buffer: Buffer.from(text) });
      await page.getByText(`uploaded: ${text}`).waitFor();
      assert.equal(session.sockets, 1, "the page has reconnected");
    },
    serverOf: ({ page }) => page.getByText("server: ").textContent(),
    close: ({ page }) => page.close(),
  });
});
