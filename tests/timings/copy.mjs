// `node copy.mjs FROM TO KEYS BYTES`: creates keys in the counter server at the port FROM, and copies them to the one
// at TO by the calls that gates make. Prints the milliseconds of the copy.
import { ok } from "node:assert";
import { Agent, request } from "node:http";
import { text } from "node:stream/consumers";

const [from, to, keys, bytes] = process.argv.slice(2).map(Number);
const agent = new Agent({ keepAlive: true });

async function call(port, method, path, body) {
  const options = { agent, host: "127.0.0.1", port, method, path, headers: { "mandoline-hook": "1" } };
  const response = await new Promise((resolve) => request(options, resolve).end(body));
  ok(response.statusCode < 300);
  return text(response);
}

async function forEachKey(work) {
  let next = 0;
  const worker = async () => {
    while (next < keys) await work(`k${next++}`);
  };
  await Promise.all(Array.from({ length: 16 }, worker));
}

await forEachKey((key) => call(from, "POST", `/${key}/${bytes}`));
const began = performance.now();
await forEachKey(async (key) => {
  const state = await call(from, "GET", `/_keys?key=${key}`);
  ok(state.length > bytes);
  await call(to, "PUT", `/_keys?key=${key}`, state);
});
console.log(performance.now() - began);
