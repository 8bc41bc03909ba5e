// A chat in FastAPI, whose POSTs stream their answers. The last event acknowledges the message.

import { fileURLToPath } from "node:url";

/** @import { Client } from "../client.mjs" */

const LONG_ANSWER_SECONDS = 30;
const SERVERS = fileURLToPath(new URL("../servers", import.meta.url));

/** @type {import("../types.js").Application} */
export const chat = {
  name: "chat",
  port: 8100,
  key: { mandoline: "path:0", nginx: "$first_segment" },
  command: (port) => ["uvicorn", "chat:app", "--app-dir", SERVERS, "--port", String(port), "--no-access-log"],
  visit: (client) => converse(client, LONG_ANSWER_SECONDS),

  async read({ address, key }) {
    const response = await fetch(`http://${address}/${key}`);
    if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
    return /** @type {string[]} */ (await response.json());
  },
};

/**
 * @param {Client} client
 * @param {number} longAnswerSeconds
 */
export async function converse(client, longAnswerSeconds) {
  // Each session begins with a short answer, so that it has something to lose. Every other
  // session stays with short ones, as the quiet neighbour of the busy keys.
  await say(client, 0);
  const { week } = client;
  if (client.number % 2 === 0 && week.allowsLongAnswers) await say(client, week.longAnswerSeconds ?? longAnswerSeconds);
}

/**
 * @param {Client} client
 * @param {number} seconds
 */
async function say(client, seconds) {
  const [message, beganAt] = [client.nextWrite(), performance.now()];
  const url = `http://${client.address}/${client.key}?message=${message}&seconds=${seconds}`;
  client.isInLongAnswer = seconds > 0;
  try {
    const response = await fetch(url, { method: "POST" });
    if (!response.ok || !response.body) throw new Error(`${response.status} ${await response.text()}`);
    await readAnswer(client, message, response.body);
  } catch (error) {
    client.failed(beganAt, String(/** @type {Error} */ (error).cause ?? error));
  }
  client.isInLongAnswer = false;
}

/**
 * @param {Client} client
 * @param {string} message
 * @param {ReadableStream<Uint8Array>} body
 */
async function readAnswer(client, message, body) {
  let text = "";
  try {
    for await (const chunk of body) {
      text += Buffer.from(chunk).toString();
      client.served();
    }
  } catch {
    client.cut({ isSilent: false });
    return;
  }
  if (text.endsWith("data: [DONE]\n\n")) client.acknowledged(message);
  else client.cut({ isSilent: true });
}
