// The state in responses, for each way in which Node can send one. bindings/keys/suite has the other cases.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createReadStream } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { createServer, type IncomingMessage, type ServerResponse, request as send } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { Keys, type Lifecycle } from "../src/index.js";

type Note = { text: string; version: number };
type Handler = (response: ServerResponse, note: Note) => unknown;

const FORGED = { "Mandoline-Version": "999999", "mandoline-state": "Zm9yZ2Vk", "MANDOLINE-ALARM": "1" };

/**
 * Serves one key at a Unix socket. Each call returns the headers that describe the state, in a line such as `v1 TEXT`.
 * The line counts the versions from the PUT's, and a response may carry a text of 4 bytes.
 */
async function serve(context: TestContext, lifecycle: Partial<Lifecycle<Note>> = {}) {
  const keys = new Keys<Note>({
    format: 1,
    load: () => ({ text: "", version: 0 }),
    pack: (note) => note.text,
    unpack: (bytes) => ({ text: bytes.toString(), version: 0 }),
    version: (note) => note.version,
    ...lifecycle,
  });
  let handler: Handler;
  const folder = await mkdtemp(join(tmpdir(), "keys-"));
  const socketPath = join(folder, "socket");
  const server = createServer(async (request, response) => {
    if (!keys.answerGate(request, response)) handler(response, await keys.get(request));
  }).listen(socketPath);
  context.after(() => rm(folder, { recursive: true, force: true }));
  context.after(() => server.close().closeAllConnections());
  await once(server, "listening");

  let firstVersion: number;
  async function call(method: string, path: string, headers: Record<string, string>, body?: string) {
    const request = send({ socketPath, method, path, headers, agent: false }).end(body);
    const [response] = (await once(request, headers.upgrade ? "upgrade" : "response")) as [IncomingMessage];
    if (headers.upgrade) response.socket.destroy();
    else await text(response);
    const { "mandoline-version": version, "mandoline-state": state, "mandoline-alarm": alarm } = response.headers;
    firstVersion ??= Number(version);
    const note = state && atob(String(state)).replace("format 1\n", "");
    return [version && `v${Number(version) - firstVersion}`, note, alarm].filter(Boolean).join(" ");
  }
  const hook = { "mandoline-hook": "1", "mandoline-mark": "m1", "mandoline-inline": String("format 1\n".length + 4) };
  const put = () => call("PUT", "/_keys?key=a", hook, "format 1\nold");
  const get = () => call("GET", "/_keys?key=a", hook);
  const ask = (handle: Handler, headers = {}) => {
    handler = handle;
    return call("POST", "/", { "mandoline-gate-key": "a", ...headers });
  };
  const write = (text: string, version = 0) =>
    ask((response, note) => response.end(Object.assign(note, { text, version }).text));
  assert.equal(await put(), "v0");
  return { server, put, get, ask, write };
}

test("a response that is complete before its head leaves has the state", async (context) => {
  const endings: ((response: ServerResponse, change: () => string) => unknown)[] = [
    (response, change) => response.end(change()),
    (response, change) => response.end(Buffer.from(change())),
    (response, change) => response.writeHead(201, { etag: "x" }).end(change()),
    (response, change) => response.writeHead(204, change()).end(),
    (response, change) => {
      response.writeHead(200);
      setImmediate(() => response.end(change()));
    },
    // Middleware for sessions adds its cookie in this way.
    (response, change) => {
      const writeHead = response.writeHead.bind(response);
      response.writeHead = (status: number) => writeHead(status, { "set-cookie": change() });
      response.end();
    },
  ];
  for (const end of endings) {
    const { ask } = await serve(context);
    const line = await ask((response, note) =>
      end(response, () => Object.assign(note, { text: "new", version: 1 }).text),
    );
    assert.equal(line, "v1 new", String(end));
  }
});

test("a stream has no version", async (context) => {
  const { ask } = await serve(context);
  const streams: Handler[] = [
    (response) => response.write("first", () => response.end("last")),
    // Later versions of Node join the writes of one tick, so a stream has to outlast that tick.
    (response) => createReadStream(new URL(import.meta.url)).pipe(response),
    (response) => {
      response.flushHeaders();
      response.end();
    },
    (response) => {
      assert.throws(() => response.writeHead(200).end(7));
      response.write("first");
      response.end();
    },
  ];
  for (const stream of streams) assert.equal(await ask(stream), "", String(stream));
});

test("the application cannot set the headers in any way", async (context) => {
  const { server, get, ask } = await serve(context);
  await get();
  const forged = Object.entries(FORGED);
  const forgeries: ((response: ServerResponse) => unknown)[] = [
    (response) => forged.map(([name, value]) => response.setHeader(name, value)),
    (response) => forged.map(([name, value]) => response.appendHeader(name, value)),
    (response) => response.setHeaders(new Headers(FORGED)),
    (response) => response.writeHead(200, FORGED),
    (response) => response.writeHead(200, "Fine", forged.flat()),
  ];
  for (const forge of forgeries) {
    const whole = await ask((response) => forge(response) && response.end());
    const streamed = await ask((response) => forge(response) && response.write("first", () => response.end()));
    assert.deepEqual([whole, streamed], ["v0", ""], String(forge));
  }

  const lines = ["HTTP/1.1 101 OK", "connection: upgrade", "upgrade: test", ...forged.map((pair) => pair.join(": "))];
  server.on("upgrade", (_, connection) => connection.write(`${lines.join("\r\n")}\r\n\r\n`, () => connection.end()));
  assert.equal(await ask(() => {}, { connection: "upgrade", upgrade: "test" }), "");
});

test("the number rises even if the lifecycle's version goes back", async (context) => {
  const { write } = await serve(context);
  const lines = [await write("a", 5), await write("a", 5), await write("b", 0), await write("c", 5)];
  assert.deepEqual(lines, ["v1 a", "v1", "v2 b", "v3 c"]);
});

test("without a version, the bytes of a small state tell whether it has changed", async (context) => {
  const pack = context.mock.fn((note: Note) => note.text);
  const { get, write } = await serve(context, { version: undefined, pack });
  const small = [await write("old"), await write("old"), await write("four"), await get()];
  assert.deepEqual(small, ["v0 old", "v0", "v1 four", "v1"]);

  assert.equal(await write("large"), "");
  pack.mock.resetCalls();
  assert.deepEqual([await write("larger"), pack.mock.callCount()], ["", 0]);
  const large = [await get(), await get(), await write("a"), await get(), await write("b")];
  assert.deepEqual(large, ["v3", "v4", "", "v5", "v6 b"]);
});

test("an error in the lifecycle leaves the response without a version", async (context) => {
  for (const name of ["pack", "version", "isBusy", "isEmpty"]) {
    const fail = (note: Note) => (note.text === "bad" ? assert.fail() : "");
    const { write } = await serve(context, { [name]: fail });
    assert.equal(await write("bad", 1), "", name);
  }
});

test("a response that outlives its entry has no version, even if the next one has the same mark", async (context) => {
  const { put, ask } = await serve(context);
  let putLine = "";
  const late = await ask(async (response) => {
    putLine = await put();
    response.end();
  });
  assert.deepEqual([putLine, late], ["v1", ""]);
});
