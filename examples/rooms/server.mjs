// A Hocuspocus server for Yjs documents. It knows Mandoline only by a hook and a header.

import { readFileSync } from "node:fs";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { Server } from "@hocuspocus/server";
import * as Y from "yjs";
import * as store from "./store.mjs";

const RETRY_AFTER_MS = 500;

/** The fencing token with which each document was loaded. @type {WeakMap<Y.Doc, string>} */
const tokens = new WeakMap();

const server = new Server({
  quiet: true,
  // Clients name their document inside the socket, but the gate has checked only the path.
  async onConnect({ documentName, request }) {
    if (request.url?.split("?")[0] !== `/${encodeURIComponent(documentName)}`) {
      throw new Error("the path of a socket must be the name of its document");
    }
  },
  async onLoadDocument({ documentName, document, requestHeaders }) {
    const token = String(requestHeaders["mandoline-fencing-token"]);
    tokens.set(document, token);
    const state = await store.load(documentName, token);
    if (state.length > 0) Y.applyUpdate(document, state);
  },
  async onStoreDocument({ documentName, document }) {
    // An error would end the process. While this retries, the document stays in memory.
    for (;;) {
      try {
        return await store.save(documentName, String(tokens.get(document)), Y.encodeStateAsUpdate(document));
      } catch (error) {
        console.error(`cannot store ${documentName}, trying again: ${error}`);
        await sleep(RETRY_AFTER_MS);
      }
    }
  },
  async onRequest({ request, response }) {
    const isHook = request.url?.split("?")[0] === "/_unload";
    if (isHook && request.headers["mandoline-hook"] !== "1") {
      // Only the gate can send this header.
      response.writeHead(403).end();
    } else if (isHook && request.method !== "POST") {
      // This tells the gate that the server saves its own state.
      response.writeHead(405).end();
    } else if (isHook) {
      const { keys } = /** @type {{keys: string[]}} */ (await json(request));
      await Promise.all(keys.map(unload));
      response.writeHead(204).end();
    } else {
      const isScript = request.url?.endsWith("/editor.js");
      const file = new URL(isScript ? "build/editor.mjs" : "editor.html", import.meta.url);
      response.writeHead(200, { "content-type": isScript ? "text/javascript" : "text/html" }).end(readFileSync(file));
    }
    // This tells Hocuspocus that the request has its answer.
    throw null;
  },
});

/**
 * The hook. The gate has closed the document's sockets, so Hocuspocus stores it and lets it go.
 * If the key is lost, that comes too late, and the store's fence ignores it.
 * @param {string} name
 */
async function unload(name) {
  const { hocuspocus } = server;
  // A document that fails to load has nothing to store.
  await hocuspocus.loadingDocuments.get(name)?.catch(() => {});
  for (let document = hocuspocus.documents.get(name); document; document = hocuspocus.documents.get(name)) {
    hocuspocus.closeConnections(name);
    await hocuspocus.unloadDocument(document);
    await sleep(10);
  }
}

server.httpServer.listen(Number(process.env.PORT), process.env.HOST);
