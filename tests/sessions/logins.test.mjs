// Real browsers leave for another site and return, while their servers are reloaded, joined and drained.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { chromium } from "playwright-core";
import { until } from "../node/wait.mjs";
import { Dev, file } from "./dev.mjs";

const VISITORS = 30;
const SERVICE = ["--service", "service.yaml"];
/** Browsers send `Sec-Fetch-Site` only to the first, because they trust loopback as they trust HTTPS. */
const SHOP_HOSTS = ["127.0.0.1", "app.shop.test"];

/** Starts a site whose page has a link and a form to the URL in `?to=`. It plays the identity and payment providers. */
async function startOtherSite(context) {
  const server = createServer((request, response) => {
    const to = new URL(request.url, "http://other").searchParams.get("to");
    response.setHeader("content-type", "text/html");
    response.end(`<a href="${to}">log in</a><form method=post action="${to}"><button>pay</button></form>`);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => server.close().closeAllConnections());
  return `http://other.test:${server.address().port}/`;
}

const EVENTS = {
  async reload(dev) {
    const { code, stdout, stderr } = await dev.run("reload", "--no-canary", ...dev.gates);
    assert.equal(code, 0, stdout + stderr);
  },
  async join(dev) {
    await dev.join("server-4", SERVICE);
  },
  async drain(dev) {
    await dev.run("task", "drain", "server-1");
    await until("the drain to wait", async () => (await dev.task("server-1")).waits_for?.includes("live session"));
  },
};

for (const [name, event] of Object.entries(EVENTS)) {
  test(`each visitor keeps the session through a login and a payment during a ${name}`, async (context) => {
    const service = { job: "app", session_cookie: "server", command: ["node", file("shop.mjs")] };
    const dev = await Dev.start(context, { "service.yaml": JSON.stringify(service) }, SERVICE);
    const other = await startOtherSite(context);
    const args = ["--host-resolver-rules=MAP *.test 127.0.0.1"];
    const browser = await chromium.launch({ executablePath: process.env.MANDOLINE_CHROMIUM, args });
    context.after(() => browser.close());

    const visitors = [];
    for (let number = 0; number < VISITORS; number++) {
      const shop = dev.url.replace("127.0.0.1", SHOP_HOSTS[number % 2]);
      const page = await browser.newPage();
      await page.goto(`${shop}/login?provider=${other}`);
      visitors.push({ shop, page });
    }
    await event(dev);

    const results = [];
    for (const { shop, page } of visitors) {
      const returnBy = async (selector) => {
        await page.click(selector);
        await page.waitForURL(`${shop}/me`);
        return page.innerText("body");
      };
      const afterLogin = await returnBy("a");
      await page.goto(`${other}?to=${shop}/paid`);
      results.push(`${afterLogin}, ${await returnBy("button")}`);
    }
    assert.deepEqual(results, Array(VISITORS).fill("logged in, logged in"));
  });
}
