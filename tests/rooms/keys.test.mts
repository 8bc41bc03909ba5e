// The file keys.ts of examples/game, for the calls that the game itself does not cause.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import { Keys, type Lifecycle } from "../../examples/game/keys.js";

type Note = { text: string };

function requestFor(key: string) {
  return { headers: { "mandoline-gate-key": encodeURIComponent(key) } };
}

/** Returns the keys of a server, and a client that returns the status and body of a gate's call. */
async function serve(context: TestContext, lifecycle: Partial<Lifecycle<Note>>) {
  const keys = new Keys<Note>({
    format: 2,
    load: (text) => ({ text }),
    pack: (note) => JSON.stringify(note),
    unpack: (bytes) => JSON.parse(bytes.toString()),
    ...lifecycle,
  });
  const server = createServer((request, response) => keys.answerGate(request, response)).listen(0, "127.0.0.1");
  context.after(() => server.close().closeAllConnections());
  context.mock.method(console, "error", () => {});
  await once(server, "listening");
  const hook = `http://127.0.0.1:${(server.address() as AddressInfo).port}/_keys`;
  async function call(method: string, key: string, body?: string) {
    const headers = { "mandoline-hook": "1" };
    const response = await fetch(`${hook}?key=${encodeURIComponent(key)}`, { method, headers, body });
    return `${response.status} ${await response.text()}`.trim();
  }
  const unload = (reason: string, ...keys: string[]) => call("POST", "", JSON.stringify({ reason, keys }));
  return { keys, hook, call, unload };
}

test("a call without the gate's marker reaches no handler", async (context) => {
  const { hook, call } = await serve(context, {});
  await call("PUT", "a", 'format 2\n{"text":"secret"}');
  for (const [method, body] of [["GET"], ["PUT", "{}"], ["POST", '{"reason":"lost","keys":["a"]}']]) {
    assert.equal((await fetch(`${hook}?key=a`, { method, body })).status, 403);
  }
  assert.equal(await call("GET", "a"), '200 format 2\n{"text":"secret"}');
});

test("requests share one load, and one that failed is tried again", async (context) => {
  let loads = 0;
  const load = async () => (++loads === 1 ? Promise.reject(new Error("the store is away")) : { text: "" });
  const { keys, call } = await serve(context, { load });
  await Promise.all([keys.get(requestFor("a")), keys.get(requestFor("a"))].map((loading) => assert.rejects(loading)));
  assert.equal(await call("GET", "a"), "204");
  const [first, second] = await Promise.all([keys.get(requestFor("a")), keys.get(requestFor("a"))]);
  assert.deepEqual([first === second, loads], [true, 2]);
});

test("bytes replace an object, unless they cannot be read", async (context) => {
  const closed: string[] = [];
  const { keys, call } = await serve(context, { close: ({ text }) => closed.push(text) });
  const key = "a b+?&é";
  await keys.get(requestFor(key));
  assert.equal(await call("PUT", key, 'format 2\n{"text":"new"}'), "204");
  assert.equal(await call("PUT", key, "format 2\n{"), "500");
  assert.equal(await call("GET", key), '200 format 2\n{"text":"new"}');
  assert.deepEqual(closed, [key]);
});

test("a busy object stays, unless it is lost", async (context) => {
  const { keys, call, unload } = await serve(context, { isBusy: ({ text }) => text === "busy" });
  await Promise.all([keys.get(requestFor("busy")), keys.get(requestFor("quiet"))]);
  assert.equal(await unload("moved", "busy", "quiet", "unknown"), '409 {"busy":["busy"]}');
  assert.deepEqual([await call("GET", "busy"), await call("GET", "quiet")], ["409", "204"]);
  assert.deepEqual([await unload("lost", "busy"), await call("GET", "busy")], ["204", "204"]);
});

test("an object stays if it cannot be stored, unless it is lost", async (context) => {
  const { keys, call, unload } = await serve(context, { store: () => Promise.reject(new Error("the store is away")) });
  await keys.get(requestFor("a"));
  assert.deepEqual([await unload("idle", "a"), await call("GET", "a")], ["500", '200 format 2\n{"text":"a"}']);
  assert.deepEqual([await unload("lost", "a"), await call("GET", "a")], ["204", "204"]);
});

test("a request without the gate's key gets no object", async (context) => {
  const { keys } = await serve(context, {});
  await assert.rejects(keys.get({ headers: {} }), /call through a gate/);
});

test("a key is taken only in a known format, and within the limit", async (context) => {
  const unpack = (bytes: Buffer, format: number) => ({ text: `${format} ${bytes.length}` });
  const { call } = await serve(context, { alsoReads: [0], unpack });
  const largest = "x".repeat(16 << 20);
  assert.equal(await call("PUT", "a", largest), "204");
  assert.equal(await call("PUT", "a", `${largest}x`), "413");
  assert.equal(await call("PUT", "a", "format 3\nx"), "422");
  assert.equal(await call("GET", "a"), `200 format 2\n{"text":"0 ${largest.length}"}`);
});

test("an empty object has no state for the gate", async (context) => {
  const { keys, call } = await serve(context, { isEmpty: ({ text }) => text === "empty" });
  await keys.get(requestFor("empty"));
  assert.equal(await call("GET", "empty"), "204");
});
