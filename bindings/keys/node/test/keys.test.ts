// The cases that depend on Node's promises, requests and servers. bindings/keys/suite has all others.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse, request as send } from "node:http";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import { Keys, type Lifecycle } from "../src/index.js";

type Note = { text: string };

function requestFor(key: string) {
  return { headers: { "mandoline-gate-key": encodeURIComponent(key) } };
}

/** Returns the keys of a server, and a client that returns the status, headers and body of a gate's call. */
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
  async function call(method: string, key: string, body?: string, more: Record<string, string> = {}) {
    const headers = { "mandoline-hook": "1", ...more };
    const response = await fetch(`${hook}?key=${encodeURIComponent(key)}`, { method, headers, body });
    const parts = [response.status, response.headers.get("mandoline-mark"), response.headers.get("etag")];
    const busy = response.headers.get("mandoline-busy") === "1" && "(busy)";
    return [...parts, busy, await response.text()].filter(Boolean).join(" ");
  }
  const put = (key: string, mark: string, text?: string) =>
    call("PUT", key, text && `format 2\n${JSON.stringify({ text })}`, { "mandoline-mark": mark });
  const unload = (reason: string, ...keys: string[]) => call("POST", "", JSON.stringify({ reason, keys }));
  return { keys, server, hook, call, put, unload };
}

/** Returns a `load` that waits until the test calls `finish`. */
function slowLoad() {
  let finish = () => {};
  const finished = new Promise<void>((resolve) => {
    finish = resolve;
  });
  return { load: (text: string) => finished.then(() => ({ text })), finish };
}

test("requests share one load, and one that failed is tried again", async (context) => {
  let loads = 0;
  const load = async () => (++loads === 1 ? Promise.reject(new Error("the store is away")) : { text: "" });
  const { keys, call } = await serve(context, { load });
  await Promise.all([keys.get(requestFor("a")), keys.get(requestFor("a"))].map((loading) => assert.rejects(loading)));
  assert.equal(await call("GET", "a"), "204");
  const [first, second] = await Promise.all([keys.get(requestFor("a")), keys.get(requestFor("a"))]);
  assert.deepEqual([first === second, loads], [true, 2]);
});

test("a request without the gate's key gets no object", async (context) => {
  const { keys } = await serve(context, {});
  await assert.rejects(keys.get({ headers: {} }), /call through a gate/);
});

test("a key with a mark answers during its load, and stays", async (context) => {
  const { load, finish } = slowLoad();
  const { keys, call, put, unload } = await serve(context, { load });
  await put("a", "m1");
  const loading = keys.get(requestFor("a"));
  assert.deepEqual([await call("GET", "a"), await unload("idle", "a")], ["204 m1 (busy)", '409 {"busy":["a"]}']);
  finish();
  await loading;
  assert.equal(await call("GET", "a"), '200 m1 format 2\n{"text":"a"}');
});

test("a load that ends after a PUT or a removal changes nothing", async (context) => {
  const closed: string[] = [];
  const { load, finish } = slowLoad();
  const { keys, call, put } = await serve(context, { load, close: ({ text }) => closed.push(text) });
  await Promise.all([put("a", "m1"), put("b", "m2")]);
  const loads = [keys.get(requestFor("a")), keys.get(requestFor("b"))].map((loading) => assert.rejects(loading));
  await put("a", "m3", "saved");
  keys.remove(requestFor("b"));
  finish();
  await Promise.all(loads);
  assert.deepEqual([await call("GET", "a"), await call("GET", "b")], ['200 m3 format 2\n{"text":"saved"}', "204 m2"]);
  assert.deepEqual(closed, ["a", "b"]);
});

test("each response has the mark of its request's arrival, even if answerGate does not see it", async (context) => {
  const { server, hook, put } = await serve(context, {});
  const markOf = async (headers: Record<string, string>) => {
    const request = send(new URL("/other", hook), { headers, agent: false }).end();
    const [response] = await once(request, headers.upgrade ? "upgrade" : "response");
    response.socket.destroy();
    return response.headers["mandoline-mark"];
  };
  assert.equal(await put("a", "m1", "saved"), "204 m1");

  // Socket.IO replaces the listeners in the same way.
  const [answerGate] = server.listeners("request");
  let replaceEntry = async () => {};
  server.removeAllListeners("request").on("request", async (request, response) => {
    if (request.url !== "/other") return answerGate(request, response);
    await replaceEntry();
    response.writeHead(302, { location: "/" }).end();
  });
  server.on("upgrade", ({ headers }, connection) => {
    const head = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: test\r\n\r\n";
    connection.write(headers.upgrade === "bytes" ? Buffer.from(head) : head);
    connection.end();
  });

  const upgrades = ["text", "bytes"].map((upgrade) => ({ connection: "upgrade", upgrade }));
  for (const more of [{}, ...upgrades]) {
    const requests = [requestFor("a").headers, requestFor("unknown").headers, {}];
    const marks = await Promise.all(requests.map((headers) => markOf({ ...headers, ...more })));
    assert.deepEqual(marks, ["m1", "none", undefined]);
  }
  replaceEntry = async () => assert.equal(await put("a", "m2"), "204 m2");
  assert.deepEqual([await markOf(requestFor("a").headers), await markOf(requestFor("a").headers)], ["m1", "m2"]);
});

test("a handler that outlives its key cannot change the state of a later PUT", async (context) => {
  const { keys, call, put, unload } = await serve(context, {});
  const arrive = () => {
    const request = { url: "/a", socket: {}, ...requestFor("a") };
    const response = { hasHeader: () => false, setHeader() {} };
    assert.equal(keys.answerGate(request as unknown as IncomingMessage, response as unknown as ServerResponse), false);
    return request;
  };
  const beforeAnyPut = arrive();
  await put("a", "m1", "old");
  const [waiting, upgraded] = [arrive(), requestFor("a")];
  await keys.get(upgraded);
  await unload("lost", "a");
  await put("a", "m2", "saved");
  for (const request of [beforeAnyPut, waiting, upgraded]) {
    await assert.rejects(keys.get(request), /the key has left/);
    assert.equal(keys.remove(request), false);
  }
  assert.equal(await call("GET", "a"), '200 m2 format 2\n{"text":"saved"}');
});

test("behind a gate without marks, a session that outlives a PUT gets the new object", async (context) => {
  const { keys, call } = await serve(context, {});
  const handshake = requestFor("a");
  await keys.get(handshake);
  await call("PUT", "a", 'format 2\n{"text":"back"}');
  assert.deepEqual(await keys.get(handshake), { text: "back" });
});

test("without alarmAt, an object that is filled again ends the alarm of its ids", async (context) => {
  const { keys, hook, put } = await serve(context, { rememberRequests: 600_000, isEmpty: (note) => !note.text });
  await put("a", "m1", "saved");
  const note = await keys.get(requestFor("a"));
  const alarms = [];
  for (const text of ["changed", "", "filled"]) {
    note.text = text;
    const response = await fetch(`${hook}?key=a`, { headers: { "mandoline-hook": "1" } });
    alarms.push(response.headers.get("mandoline-alarm"));
  }
  assert.deepEqual(alarms, ["unknown", "none", "none"]);
});

test("a retry waits for an alarm that is still running, which can remove its key", async (context) => {
  const slow = slowLoad();
  let calls = 0;
  const { keys, server, hook, call, put } = await serve(context, {
    isEmpty: () => true,
    alarmAt: () => 0,
    alarm: async (_, request) => {
      calls++;
      await slow.load("");
      keys.remove(request);
    },
  });
  await put("a", "m1", "text");
  assert.match(await call("GET", "a"), /^200 m1/);
  const ring = () => fetch(`${hook}/alarm?key=a`, { method: "POST", headers: { "mandoline-hook": "1" } });
  const rings = [];
  for (const _ of ["first", "retry"]) {
    rings.push(ring());
    await once(server, "request");
  }
  slow.finish();
  await Promise.all(rings);
  assert.deepEqual([calls, await call("GET", "a")], [1, "204 m1"]);
});
