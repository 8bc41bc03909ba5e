// The Hocuspocus server of the example behind gates, with a slow store: no acknowledged edit is lost.
//
// A client of Yjs sends its whole document when it reconnects, which would hide a loss. So each
// writer here leaves for good when its socket closes.

import assert from "node:assert/strict";
import { renameSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { HocuspocusProvider, HocuspocusProviderWebsocket } from "@hocuspocus/provider";
import WebSocket from "ws";
import * as Y from "yjs";
import { file, until, withCluster } from "./cluster.mjs";

const DOCUMENTS = Array.from({ length: 30 }, (_, number) => `document-${number}`);
const EDITS_PER_VISIT = 20;

/** Opens a document, and makes edits one after the other. Calls `acknowledged` with each. */
async function visit(proxy, name, acknowledged) {
  let isOpen = true;
  // This runs before the library plans to reconnect. A listener that is added later could not stop that.
  const onClose = () => {
    isOpen = false;
    socket.disconnect();
  };
  const url = `ws://${proxy}/${name}`;
  const socket = new HocuspocusProviderWebsocket({ url, WebSocketPolyfill: WebSocket, onClose });
  const provider = new HocuspocusProvider({ websocketProvider: socket, name });
  provider.attach();
  const isSettled = () => !isOpen || (provider.synced && !provider.hasUnsyncedChanges);
  await until(`${name} to open`, isSettled);
  for (let count = 0; count < EDITS_PER_VISIT && isOpen; count++) {
    const edit = crypto.randomUUID();
    provider.document.getMap("edits").set(edit, true);
    await until(`an edit of ${name}`, isSettled);
    if (isOpen) acknowledged(edit);
  }
  provider.destroy();
  socket.destroy();
}

/** Changes the servers while all type. Returns the numbers of acknowledged and of lost edits. */
const countEdits = (hook) =>
  withCluster("consistency: exclusive\nbalance_every: 2s\n", async (cluster) => {
    const env = { STORE: join(cluster.folder, "store"), WRITE_DELAY_MS: "500" };
    const options = { gate: ["--key", "path:0", ...hook], env };
    const start = (name) => cluster.server(name, file("../../examples/rooms/server.mjs"), options);
    for (const name of ["a", "b"]) await start(name);
    const proxies = [(await cluster.proxy("path:0")).address, (await cluster.proxy("path:0")).address];
    const edits = new Map(DOCUMENTS.map((name) => [name, []]));
    let isTyping = true;
    const type = async (proxy, name) => {
      while (isTyping) await visit(proxy, name, (edit) => edits.get(name).push(edit));
    };
    const typing = Promise.all(DOCUMENTS.flatMap((name) => proxies.map((proxy) => type(proxy, name))));
    const untilAllType = () => {
      const before = DOCUMENTS.map((name) => edits.get(name).length);
      return until("edits in all documents", () => DOCUMENTS.every((name, at) => edits.get(name).length > before[at]));
    };
    try {
      await untilAllType();
      await start("c");
      await untilAllType();
      await cluster.run("task", "drain", "a", "--wait");
      for (const name of ["a", "b", "c"]) {
        await untilAllType();
        await cluster.stop(name);
        await start(name);
      }
      await untilAllType();
    } finally {
      isTyping = false;
      await typing;
    }
    // All stop together, so no server is left to take the documents.
    await Promise.all(["a", "b", "c"].map((name) => cluster.stop(name)));

    return countLost(env.STORE, edits);
  });

/** Returns the numbers of acknowledged edits, and of those that are not in the store. */
async function countLost(folder, edits) {
  process.env.STORE = folder;
  const store = await import(`../../examples/rooms/store.mjs?${folder}`);
  let [acknowledged, lost] = [0, 0];
  for (const [name, made] of edits) {
    const document = new Y.Doc();
    Y.applyUpdate(document, await store.load(name, "f".repeat(32)));
    acknowledged += made.length;
    lost += made.filter((edit) => !document.getMap("edits").has(edit)).length;
  }
  return { acknowledged, lost };
}

test("no acknowledged edit is lost when servers join, drain, restart and stop", async (context) => {
  const { acknowledged, lost } = await countEdits(["--hook", "/_unload"]);
  context.diagnostic(`${lost} of ${acknowledged} acknowledged edits are lost`);
  assert.equal(lost, 0);
});

test("without the hook this test finds lost edits", async (context) => {
  const { acknowledged, lost } = await countEdits([]);
  context.diagnostic(`${lost} of ${acknowledged} acknowledged edits are lost`);
  assert.ok(lost > 0);
});

test("the server keeps a document while its store is away", () =>
  withCluster("consistency: exclusive\n", async (cluster) => {
    const [store, away] = [join(cluster.folder, "store"), join(cluster.folder, "away")];
    const options = { gate: ["--key", "path:0", "--hook", "/_unload"], env: { STORE: store } };
    await cluster.server("a", file("../../examples/rooms/server.mjs"), options);
    const edits = [];
    await visit((await cluster.proxy("path:0")).address, "notes", (edit) => {
      if (edits.push(edit) === 1) renameSync(store, away);
    });
    await until("a failed write", () => cluster.log.includes("cannot store notes"));
    renameSync(away, store);
    await cluster.stop("a");
    assert.deepEqual(await countLost(store, [["notes", edits]]), { acknowledged: EDITS_PER_VISIT, lost: 0 });
  }));
