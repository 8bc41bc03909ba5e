// The cart service of the guide, over HTTP and over gRPC. Both programs link the library, so they have no gate.

import { once } from "node:events";
import { connect } from "node:http2";
import { join } from "node:path";
import { buffer } from "node:stream/consumers";

/**
 * @import { Client } from "../client.mjs"
 * @import { Application } from "../types.js"
 */

/** A gRPC message follows a flag for compression and its length in four bytes. */
const PREFIX_BYTES = 5;
/** The protobuf tag of a string in field 1, which is the only field in the messages of carts.proto. */
const ITEM_TAG = 0x0a;

/** @type {import("node:http2").ClientHttp2Session | undefined} */
let session;

/**
 * @param {string} examples the folder with the built examples
 * @returns {Application[]}
 */
export function cartServices(examples) {
  return [
    {
      name: "carts",
      port: 8500,
      key: { mandoline: "path:1" },
      isOnlyInMemory: true,
      isLinked: true,
      command: () => [join(examples, "backhaul")],
      visit: (client) => addItem(client, (item) => callHttp(client, { method: "POST", body: item })),
      read: async (client) => (await callHttp(client)).trimEnd().split(", "),
    },
    {
      name: "grpc-carts",
      port: 8600,
      key: { mandoline: "metadata:user" },
      isOnlyInMemory: true,
      isLinked: true,
      command: () => [join(examples, "grpc_carts")],
      visit: (client) => addItem(client, (item) => callGrpc(client, "Add", [item])),
      read: (client) => callGrpc(client, "Show", []),
    },
  ];
}

/**
 * @param {Client} client
 * @param {(item: string) => Promise<unknown>} send
 */
async function addItem(client, send) {
  const beganAt = performance.now();
  const item = client.nextWrite();
  try {
    await send(item);
    client.acknowledged(item);
  } catch (error) {
    client.failed(beganAt, String(/** @type {Error} */ (error).cause ?? error));
  }
}

/**
 * @param {Client} client
 * @param {RequestInit} [request]
 */
async function callHttp(client, request) {
  const response = await fetch(`http://${client.address}/carts/${client.key}`, request);
  if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
  return response.text();
}

/**
 * Makes one unary call. A gRPC library would retry some failures, and so hide them from the week.
 * @param {Client} client
 * @param {string} method
 * @param {string[]} items
 */
async function callGrpc(client, method, items) {
  const stream = channel(client.address).request({
    ":method": "POST",
    ":path": `/carts.Carts/${method}`,
    "content-type": "application/grpc",
    te: "trailers",
    user: client.key,
  });

  // The status is in the trailers, or in the head if the response has no message.
  /** @type {Record<string, string>} */
  const fields = {};
  for (const event of ["response", "trailers"]) stream.on(event, (more) => Object.assign(fields, more));
  const [body] = await Promise.all([buffer(stream.end(encode(items))), once(stream, "close")]);
  if (fields["grpc-status"] !== "0") throw new Error(`HTTP/2 code ${stream.rstCode}, ${JSON.stringify(fields)}`);
  return decode(body);
}

/**
 * Returns the connection that all calls share, as in a gRPC channel. Reconnects after a stop of the proxy.
 * @param {string} address
 */
function channel(address) {
  if (!session || session.closed || session.destroyed) {
    // An error of the connection also fails its calls, which report it.
    session = connect(`http://${address}`).on("error", () => {});
  }
  return session;
}

/**
 * The week's items are ASCII and shorter than 128 bytes, so each length takes one byte.
 * @param {string[]} items
 */
function encode(items) {
  const message = Buffer.from(items.flatMap((item) => [ITEM_TAG, item.length, ...Buffer.from(item)]));
  const prefix = Buffer.alloc(PREFIX_BYTES);
  prefix.writeUInt32BE(message.length, 1);
  return Buffer.concat([prefix, message]);
}

/** @param {Buffer} body */
function decode(body) {
  const items = [];
  let rest = body.subarray(PREFIX_BYTES);
  while (rest[0] === ITEM_TAG) {
    const end = 2 + rest[1];
    items.push(rest.toString("ascii", 2, end));
    rest = rest.subarray(end);
  }
  return items;
}
