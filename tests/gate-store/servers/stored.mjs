// Keeps profiles in memory, behind a gate with `--store`. Keys that begin with `tagged` have an ETag.
import { createServer } from "node:http";
import { json, text } from "node:stream/consumers";
import { decode, visit } from "./profile.mjs";

/** @type {Map<string, { profile: import("./profile.mjs").Profile, mark: string }>} */
const entries = new Map();

createServer(async (request, response) => {
  const url = new URL(request.url ?? "", "http://server");
  if (url.pathname !== "/_keys") {
    const { profile, mark } = entries.get(url.pathname.slice(1)) ?? { profile: decode(""), mark: "none" };
    response.setHeader("mandoline-mark", mark);
    if (request.method === "POST") visit(profile, url);
    return response.end(String(profile.visits));
  }

  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = url.searchParams.get("key") ?? "";
  const entry = entries.get(key);
  if (request.method === "PUT") {
    const mark = String(request.headers["mandoline-mark"]);
    entries.set(key, { profile: decode(await text(request)), mark });
    response.setHeader("mandoline-mark", mark);
  } else if (request.method === "POST") {
    for (const key of /** @type {{ keys: string[] }} */ (await json(request)).keys) entries.delete(key);
  } else if (entry) {
    response.setHeader("mandoline-mark", entry.mark);
    const tag = `"${entry.profile.visits}"`;
    if (key.startsWith("tagged")) response.setHeader("etag", tag);
    if (request.headers["if-none-match"] === tag) return response.writeHead(304).end();
    if (entry.profile.visits) return response.end(JSON.stringify(entry.profile));
  }
  response.writeHead(204).end();
}).listen(Number(process.env.PORT), process.env.HOST);
