// The worker that asks other nodes whether they answer. `failover.js` explains why the page cannot ask them itself.

import { answers } from "./failover.js";

addEventListener("message", async ({ data: url, ports: [reply] }) => reply.postMessage(await answers(url)));
postMessage("ready");
