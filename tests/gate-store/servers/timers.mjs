// Rings each key once, by the npm package, and appends `KEY DUE NOW` to the file `rung`. A POST changes a key.
import { appendFileSync } from "node:fs";
import { createServer } from "node:http";
import { Keys, keyOf } from "../../../bindings/keys/node/src/index.js";

/** @typedef {{ due?: number, visits: number }} Timer */

/** @type {Keys<Timer>} */
const timers = new Keys({
  format: 1,
  load: () => /** @type {Timer} */ ({ visits: 0 }),
  pack: (timer) => JSON.stringify(timer),
  unpack: (bytes) => JSON.parse(bytes.toString()),
  alarmAt: (timer) => timer.due,
  alarm(timer, request) {
    appendFileSync("rung", `${keyOf(request)} ${timer.due} ${Date.now()}\n`);
    timer.due = undefined;
  },
});

createServer(async (request, response) => {
  if (timers.answerGate(request, response)) return;
  const timer = await timers.get(request);
  if (request.method === "POST") timer.visits++;
  response.end(String(timer.visits));
}).listen(Number(process.env.PORT), process.env.HOST);
