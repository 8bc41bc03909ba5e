// Lists of ids in a plain variable, for a gate with `--store`. `POST /lists/KEY/ID` appends an id.
// It and `GET /lists/KEY/ID` answer with the list's length and last id. `GET /lists/KEY` has all ids.
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

/** @type {Map<string, {ids: string[], mark?: string}>} */
const lists = new Map();

createServer(async (request, response) => {
  const url = new URL(request.url ?? "", "http://server");
  if (url.pathname !== "/_keys") {
    const [, , key, id] = url.pathname.split("/");
    const list = lists.get(key) ?? { ids: [] };
    lists.set(key, list);
    response.setHeader("mandoline-mark", list.mark ?? "none");
    if (request.method === "POST") list.ids.push(id);
    return response.end(id ? `${list.ids.length}:${list.ids.at(-1) ?? ""}\n` : `${list.ids}\n`);
  }
  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = url.searchParams.get("key") ?? "";
  const body = await text(request);
  const list = lists.get(key);
  if (request.method === "GET" && list?.mark) {
    response.setHeader("mandoline-mark", list.mark);
    if (list.ids.length > 0) return response.end(list.ids.join());
  } else if (request.method === "PUT") {
    const mark = String(request.headers["mandoline-mark"]);
    lists.set(key, { ids: body ? body.split(",") : [], mark });
    response.setHeader("mandoline-mark", mark);
  } else if (request.method === "POST") {
    for (const key of JSON.parse(body).keys) lists.delete(key);
  }
  response.writeHead(204).end();
}).listen(Number(process.env.PORT), process.env.HOST);
