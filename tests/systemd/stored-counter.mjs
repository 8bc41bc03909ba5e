// Counters that reach the shared folder /store only through the hook.
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

console.log(`arguments: ${process.argv.slice(2).join("|")}`);
/** @type {Map<string, number>} */
const counts = new Map();
createServer(async (request, response) => {
  if (request.url === "/_keys") {
    if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
    const { reason, keys } = await json(request);
    for (const key of keys) {
      if (reason !== "lost" && counts.has(key)) writeFileSync(`/store/${key}`, `${counts.get(key)}`);
      counts.delete(key);
    }
    return response.end();
  }
  const key = request.url.slice(1);
  const count = counts.get(key) ?? (existsSync(`/store/${key}`) ? Number(readFileSync(`/store/${key}`)) : 0);
  counts.set(key, count + 1);
  response.end(`${count + 1}\n`);
}).listen(process.env.PORT, process.env.HOST);
