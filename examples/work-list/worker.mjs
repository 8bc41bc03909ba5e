// Works on each item for as long as requests ask for it, and stops an item when the gate says so.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

/**
 * A frozen gate calls no hook, and with the default lease another worker may get the item 4 s later.
 * So this time and one step together must take less than that.
 */
const PAUSE_AFTER_MS = 3000;
const STEP_EVERY_MS = 250;

/**
 * Put your work here, such as one batch of a queue.
 * @param {string} name
 */
async function step(name) {
  console.log(Date.now(), process.env.WORKER, name);
}

class Item {
  #askedAt = Number.NEGATIVE_INFINITY;
  #ownedAt = Number.NEGATIVE_INFINITY;
  #isStopped = false;
  #done;

  /** @param {string} name */
  constructor(name) {
    this.#done = this.#work(name);
  }

  /**
   * A gate may freeze between its check of a request and the delivery, so a request does not prove
   * that the item is still here. But that check came after the arrival of the request before it.
   */
  noteRequest() {
    this.#ownedAt = this.#askedAt;
    this.#askedAt = performance.now();
  }

  /** Returns when the last step has ended. */
  async stop() {
    this.#isStopped = true;
    await this.#done;
  }

  /** @param {string} name */
  async #work(name) {
    while (!this.#isStopped) {
      if (performance.now() - this.#ownedAt < PAUSE_AFTER_MS) await step(name).catch(console.error);
      await sleep(STEP_EVERY_MS);
    }
  }
}

/** @type {Map<string, Item>} */
const items = new Map();

/**
 * @param {import("node:http").IncomingMessage} request
 * @param {import("node:http").ServerResponse} response
 */
async function answer(request, response) {
  const { pathname, searchParams } = new URL(request.url ?? "", "http://worker");
  if (pathname === "/_unload") {
    // Only the gate can send this header.
    if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
    // This tells the gate that the worker looks after its own state.
    if (request.method !== "POST") return response.writeHead(405).end();
    const { keys } = /** @type {{keys: string[]}} */ (await json(request));
    await Promise.all(keys.map((name) => items.get(name)?.stop()));
    for (const name of keys) items.delete(name);
  } else if (request.method === "PUT") {
    const name = decodeURIComponent(String(request.headers["mandoline-gate-key"] ?? ""));
    if (!name) throw new Error("the gate has sent no key");
    const item = items.get(name) ?? new Item(name);
    item.noteRequest();
    items.set(name, item);
    // The balancer takes this for the load of the request. A worker may also measure it.
    response.setHeader("mandoline-cost", Number(searchParams.get("cost")) || 1);
  }
  response.end();
}

createServer((request, response) => {
  answer(request, response).catch((error) => response.writeHead(400).end(`${error}\n`));
}).listen(Number(process.env.PORT), process.env.HOST);
