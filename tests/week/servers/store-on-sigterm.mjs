// Behind a ring nobody calls the hook. With this module, a server in Node calls its own on SIGTERM.

import { setTimeout as sleep } from "node:timers/promises";

const { HOST, PORT, STORE_ON_SIGTERM = "" } = process.env;

process.once("SIGTERM", async () => {
  const body = JSON.stringify({ reason: "moved", keys: STORE_ON_SIGTERM.split(",") });
  const headers = { "mandoline-hook": "1" };
  while (!(await fetch(`http://${HOST}:${PORT}/_unload`, { method: "POST", headers, body })).ok) await sleep(200);
  process.exit(0);
});
