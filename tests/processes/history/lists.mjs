// Lists of ids in a plain variable, for a gate with `--store`. `POST /lists/KEY/ID` appends an id.
// It and `GET /lists/KEY/ID` answer with the list's length and last id. `GET /lists/KEY` has all ids.
//
// With `node lists.mjs inline [SOCKET]`, responses have their version, and those to writes bring a
// small state along. SOCKET is the path of a Unix socket, in place of the port.
import { createServer } from "node:http";
import { buffer } from "node:stream/consumers";
import { deflateRawSync, inflateRawSync } from "node:zlib";

/** @typedef {{ids: string[], mark?: string, version: number, inlineMaxBytes: number}} List */

const [inline, socket] = process.argv.slice(2);
/** These lists are compressed, so that they fit into a response long after the others have outgrown it. */
const COMPRESSED = ["0", "1", "2", "3"];
/** @type {Map<string, List>} */
const lists = new Map();

createServer(async (request, response) => {
  const url = new URL(request.url ?? "", "http://server");
  if (url.pathname !== "/_keys") {
    const [, , key, id] = url.pathname.split("/");
    const list = lists.get(key) ?? { ids: [], version: 0, inlineMaxBytes: 0 };
    lists.set(key, list);
    response.setHeader("mandoline-mark", list.mark ?? "none");
    if (request.method === "POST") {
      list.ids.push(id);
      list.version++;
      const state = list.inlineMaxBytes ? pack(key, list.ids) : undefined;
      if (state && state.length <= list.inlineMaxBytes) response.setHeader("mandoline-state", state.toString("base64"));
    }
    setVersion(list, response);
    return response.end(id ? `${list.ids.length}:${list.ids.at(-1) ?? ""}\n` : `${list.ids}\n`);
  }
  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = url.searchParams.get("key") ?? "";
  const body = await buffer(request);
  const list = lists.get(key);
  if (request.method === "GET" && list?.mark) {
    response.setHeader("mandoline-mark", list.mark);
    setVersion(list, response);
    if (list.ids.length > 0) return response.end(pack(key, list.ids));
  } else if (request.method === "PUT") {
    const mark = String(request.headers["mandoline-mark"]);
    const inlineMaxBytes = inline ? Number(request.headers["mandoline-inline"] ?? 0) : 0;
    const copy = { ids: body.length > 0 ? unpack(key, body) : [], mark, version: 0, inlineMaxBytes };
    lists.set(key, copy);
    response.setHeader("mandoline-mark", mark);
    setVersion(copy, response);
  } else if (request.method === "POST") {
    for (const key of JSON.parse(String(body)).keys) lists.delete(key);
  }
  response.writeHead(204).end();
}).listen(socket ? { path: socket } : { port: Number(process.env.PORT), host: process.env.HOST });

/** @param {List} list @param {import("node:http").ServerResponse} response */
function setVersion(list, response) {
  if (list.inlineMaxBytes) response.setHeader("mandoline-version", list.version);
}

/** The ids are numbers that mostly rise by one, so their differences compress well.
 * @param {string} key @param {string[]} ids */
function pack(key, ids) {
  if (!COMPRESSED.includes(key)) return Buffer.from(ids.join());
  return deflateRawSync(ids.map((id, place) => Number(id) - Number(ids[place - 1] ?? 0)).join());
}

/** @param {string} key @param {Buffer} state */
function unpack(key, state) {
  if (!COMPRESSED.includes(key)) return String(state).split(",");
  const differences = String(inflateRawSync(state)).split(",");
  let id = 0;
  return differences.map((difference) => {
    id += Number(difference);
    return String(id);
  });
}
