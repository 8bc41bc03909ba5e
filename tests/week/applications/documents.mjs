// The Hocuspocus server of examples/rooms with a slow store, and its provider over a WebSocket.
//
// A provider sends its whole document when it reconnects, which would hide a loss. So each visit
// has a new provider, which leaves for good when its socket closes.

import { fileURLToPath } from "node:url";
import { HocuspocusProvider, HocuspocusProviderWebsocket } from "@hocuspocus/provider";
import WebSocket from "ws";

/** @import { Client } from "../client.mjs" */

/** @type {import("../types.js").Application} */
export const documents = {
  name: "documents",
  port: 8200,
  key: { mandoline: "path:0", nginx: "$first_segment" },
  command: () => ["node", fileURLToPath(new URL("../../../examples/rooms/server.mjs", import.meta.url))],
  // With a fast store, the old owner would be done in time even if the next one did not wait.
  variables: { WRITE_DELAY_MS: "500" },

  async visit(client) {
    const beganAt = performance.now();
    const editor = new Editor(client);
    if (await editor.isSynced()) {
      for (let edit = client.nextWrite(); await editor.write(edit); edit = client.nextWrite()) {
        client.acknowledged(edit);
        await client.pause();
      }
    }
    editor.close();
    if (editor.hasLoadFailed) client.failed(beganAt, "the server cannot load", client.week.store.outage);
    else if (editor.hasConnected) client.reconnected();
    else client.failed(beganAt, `no WebSocket: ${editor.error}`);
  },

  async read(client) {
    const editor = new Editor(client);
    const edits = (await editor.isSynced()) ? [...editor.edits.keys()] : undefined;
    editor.close();
    if (!edits) throw new Error(`the document did not open: ${editor.error}`);
    return edits;
  },
};

/** A provider with one connection. */
class Editor {
  hasConnected = false;
  hasLoadFailed = false;
  error = "";
  #hasEnded = false;
  #wake = () => {};
  #socket;
  #provider;

  /** @param {Client} client */
  constructor({ address, key }) {
    this.#socket = new HocuspocusProviderWebsocket({
      url: `ws://${address}/${key}`,
      WebSocketPolyfill: WebSocket,
      onOpen: () => {
        this.hasConnected = true;
      },
      // This runs before the library plans to reconnect. A listener that is added later could not
      // stop that.
      onClose: () => this.#end(),
    });
    this.#socket.webSocket?.addEventListener("error", (event) => {
      this.error = /** @type {ErrorEvent} */ (event).message;
    });
    this.#provider = new HocuspocusProvider({
      websocketProvider: this.#socket,
      name: key,
      onSynced: () => this.#wake(),
      onUnsyncedChanges: () => this.#wake(),
      // Hocuspocus reports any error of a load in this way.
      onAuthenticationFailed: () => {
        this.hasLoadFailed = true;
        this.#end();
      },
    });
    this.#provider.attach();
    this.edits = this.#provider.document.getMap("edits");
  }

  /**
   * Makes an edit, and returns whether the server has acknowledged it.
   * @param {string} edit
   */
  write(edit) {
    this.edits.set(edit, true);
    return this.isSynced();
  }

  /** Waits until the server has all edits, or the connection has ended. */
  async isSynced() {
    while (!this.#hasEnded) {
      if (this.#provider.synced && !this.#provider.hasUnsyncedChanges) return true;
      await new Promise((resolve) => {
        this.#wake = () => resolve(undefined);
      });
    }
    return false;
  }

  close() {
    this.#provider.destroy();
    this.#socket.destroy();
  }

  #end() {
    this.#hasEnded = true;
    this.#socket.disconnect();
    this.#wake();
  }
}
