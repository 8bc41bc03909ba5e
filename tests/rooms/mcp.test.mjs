// The MCP SDK's own server and clients. The proxy draws the ids of their sessions, which cannot move.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StreamableHTTPClientTransport } from "@modelcontextprotocol/sdk/client/streamableHttp.js";
import { file, withCluster } from "./cluster.mjs";

const KEY = "header:mcp-session-id";
const SESSIONS = 30;

test("all sessions are found before and after a join, and a drain ends with them", (context) =>
  withCluster("consistency: exclusive\n", async (cluster) => {
    const gate = ["--key", KEY, "--hook", "/_unload"];
    const start = (name) => cluster.server(name, file("../../examples/mcp/server.mjs"), { gate });
    const first = await start("a");
    const proxy = await cluster.proxy(KEY, "--new-key");

    async function open() {
      const client = new Client({ name: "test", version: "1.0.0" });
      const transport = new StreamableHTTPClientTransport(new URL(`http://${proxy.address}/mcp`));
      context.after(() => client.close());
      await client.connect(transport);
      return { client, transport, calls: 0 };
    }
    const openMany = () => Promise.all(Array.from({ length: SESSIONS }, open));
    const owners = (sessions) =>
      Promise.all(sessions.map(async (it) => (await cluster.owner(it.transport.sessionId)).task));
    async function expectFound(sessions) {
      for (const session of sessions) {
        const { content } = await session.client.callTool({ name: "count" });
        assert.equal(content[0].text, String(++session.calls));
      }
    }

    const early = await openMany();
    await expectFound(early);
    const headers = { "mandoline-new-key": early[0].transport.sessionId };
    assert.equal((await fetch(`http://${first.server}/mcp`, { method: "POST", headers })).status, 409);

    await start("b");
    // Only the drawn ids lead these sessions back to their servers.
    const late = [];
    while (new Set(await owners(late)).size < 2) late.push(...(await openMany()));
    await expectFound([...early, ...late]);
    assert.deepEqual(new Set(await owners(early)), new Set(["a"]));

    await cluster.run("task", "drain", "a");
    await expectFound([...early, ...late]);
    await Promise.all([...early, ...late].map(end));
    await cluster.run("task", "drain", "a", "--wait");
  }));

async function end({ client, transport }) {
  await transport.terminateSession();
  await client.close();
}
