// Keeps a list of ids for each key: `node lists.mjs NAME [OPTION..]`. It works with `--store` and with `--carry`.
//
//   POST /KEY?id=ID    appends ID. With `&padding=BYTES`, the state gets that much random text
//                      With `&alarm=TIME`, the key appends "rung" at that time. The key `failing` fails to, until the
//                      file `mended` exists, and the key `fatal` exits. The eviction of the key `stuck` hangs
//   GET /KEY           answers with the list
//   GET /KEY/events    joins the key's room by an event stream. Members get each new id
//   WebSocket /KEY     joins the room too. Each message is an id to append, or `alarm TIME`
//   POST /KEY/trailer  has its mark only in a trailer, and /KEY/interim only in a 100 response
//   POST /KEY/held     sends nothing until the test calls `/_test/emit`
//   POST /KEY/ping     changes nothing. GET /KEY/poll responds after 20 s, and GET /KEY/trickle has a body of 2 s
//   GET /KEY/headers   answers with the names of the request's headers
//   POST /KEY/query    fails in each release, as if a database that they share were down
//
// A write or a read with `&late=1` makes its response at once, but sends it only when the test calls `/_test/send`.
// Parameters that begin with `mandoline-` become headers of that response, as if the server had relayed them.
//
// When its last member leaves, a room drops its list. Tests call `/_test/..` at the server's own port, which is in
// the file NAME.port. The options are:
//
//   alarms             the server has alarms
//   unknown-alarms     it cannot read the times of its states, like a version that has alarms only for request ids
//   etag               the hook's GET has an ETag
//   inline             responses have their version, and those to writes their state, however large it is
//   socket=PATH        it listens at this Unix socket, and NAME.port has the path
//   lowercase          requests use their key in lower case, but the hook does not
//   unmarked           only the hook's GET returns the mark
//   open               the hook does not check that a call comes from the gate
//   open-get           it checks that only for POST
//
// If there is a file `release` at its start, it names a bad release: one that `hangs` or `cuts` bodies at /KEY/ping,
// or that `forgets` how to read its state.
import { randomBytes } from "node:crypto";
import { appendFileSync, existsSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { json, text } from "node:stream/consumers";
import { WebSocketServer } from "ws";

/** @typedef {import("node:http").IncomingMessage} Request */
/** @typedef {import("node:http").ServerResponse} Response */
/** @typedef {(id: string) => void} Member */
/** @typedef {{ ids: string[], padding: string, alarm?: string }} State */
/** @typedef {{ state: State, mark?: string, version: number, members: Set<Member> }} Copy */
/** @typedef {Copy & { hasVersions?: boolean, held?: Response, sendLate?: () => void }} Entry */

const [name, ...options] = process.argv.slice(2);
const socketPath = options.find((option) => option.startsWith("socket="))?.slice("socket=".length);
const release = existsSync("release") ? readFileSync("release", "utf8") : "good";
/** @type {Map<string, Entry>} */
const entries = new Map();
/** The keys whose GET fails, each with a status, "hang" or "unframed". @type {Map<string, string>} */
const faults = new Map();
const report = {
  pid: process.pid,
  gets: 0,
  not_modified: 0,
  forgotten: /** @type {Record<string, string>} */ ({}),
  /** The calls of the hook that have a trace context. */
  traced: /** @type {string[]} */ ([]),
};

const server = createServer(async (request, response) => {
  const url = new URL(request.url ?? "", "http://server");
  if (url.pathname === "/_keys") return hook(request, url, response);
  if (url.pathname === "/_keys/alarm") return ring(request, url, response);
  if (url.pathname.startsWith("/_test/")) return control(url, response);

  const key = keyOf(request);
  const entry = entryOf(key);
  if (/\/(trailer|interim)$/.test(url.pathname)) return misplaceMark(key, url, response);
  if (!options.includes("unmarked")) response.setHeader("mandoline-mark", markOf(key));
  if (url.pathname.endsWith("/events")) {
    response.writeHead(200, { "content-type": "text/event-stream" }).flushHeaders();
    join(key, response, (id) => response.write(`data: ${id}\n\n`));
  } else if (url.pathname.endsWith("/held")) {
    entry.held = response;
  } else if (url.pathname.endsWith("/ping")) {
    if (release === "cuts") response.write("po", () => setTimeout(() => response.destroy(), 100));
    else if (release !== "hangs") response.end("pong");
  } else if (url.pathname.endsWith("/headers")) {
    response.end(Object.keys(request.headers).join(" "));
  } else if (url.pathname.endsWith("/query")) {
    response.writeHead(500).end("the database is down");
  } else if (url.pathname.endsWith("/poll")) {
    setTimeout(() => response.end("no news"), 20_000).unref();
  } else if (url.pathname.endsWith("/trickle")) {
    response.write("begin", () => setTimeout(() => response.end("end"), 2_000));
  } else if (request.method === "POST") {
    const bytes = Number(url.searchParams.get("padding"));
    if (bytes) entry.state.padding = randomBytes(bytes).toString("base64").slice(0, bytes);
    entry.state.alarm = url.searchParams.get("alarm") ?? entry.state.alarm;
    append(entry, url.searchParams.get("id") ?? "");
    if (entry.hasVersions) offerState(entry, response);
    respond(entry, url, response, "appended");
  } else {
    respond(entry, url, response, JSON.stringify(entry.state.ids));
  }
});
const sockets = new WebSocketServer({ server });
sockets.on("headers", (headers, request) => headers.push(`mandoline-mark: ${markOf(keyOf(request))}`));
sockets.on("connection", (socket, request) => {
  const key = keyOf(request);
  join(key, socket, (id) => socket.send(id));
  socket.on("message", (message) => {
    const [id, time] = String(message).split(" ");
    if (id === "alarm") entryOf(key).state.alarm = time;
    append(entryOf(key), id);
  });
  socket.on("error", () => socket.terminate());
});
writeFileSync(`${name}.port`, socketPath ?? process.env.PORT ?? "");
server.listen(socketPath ? { path: socketPath } : { port: Number(process.env.PORT), host: process.env.HOST });

/** @param {Entry} entry @param {Response} response */
function offerState(entry, response) {
  response.setHeader("mandoline-state", Buffer.from(JSON.stringify(entry.state)).toString("base64"));
  if (options.includes("alarms")) response.setHeader("mandoline-alarm", entry.state.alarm ?? "none");
}

/** @param {Entry} entry @param {URL} url @param {Response} response @param {string} body */
function respond(entry, url, response, body) {
  if (entry.hasVersions) response.setHeader("mandoline-version", entry.version);
  for (const [name, value] of url.searchParams) {
    if (name.startsWith("mandoline-")) response.setHeader(name, value);
  }
  if (url.searchParams.has("late")) entry.sendLate = () => response.end(body);
  else response.end(body);
}

/** @param {string} key @param {URL} url @param {Response} response */
function misplaceMark(key, url, response) {
  if (url.pathname.endsWith("/trailer")) {
    response.setHeader("trailer", "mandoline-mark").addTrailers({ "mandoline-mark": markOf(key) });
  } else {
    response.socket?.write(`HTTP/1.1 100 Continue\r\nmandoline-mark: ${markOf(key)}\r\n\r\n`);
  }
  response.end("done");
}

/** @param {Request} request */
function keyOf(request) {
  const key = decodeURIComponent(String(request.headers["mandoline-gate-key"]));
  return options.includes("lowercase") ? key.toLowerCase() : key;
}

/** @param {string} key */
function markOf(key) {
  return entryOf(key).mark ?? "none";
}

/** @param {string} key */
function entryOf(key) {
  const entry = entries.get(key) ?? { state: { ids: [], padding: "" }, version: 0, members: new Set() };
  entries.set(key, entry);
  return entry;
}

/** @param {Entry} entry @param {string} id */
function append(entry, id) {
  entry.state.ids.push(id);
  entry.version++;
  for (const member of entry.members) member(id);
}

/** @param {string} key @param {import("node:events").EventEmitter} connection @param {Member} member */
function join(key, connection, member) {
  entryOf(key).members.add(member);
  connection.on("close", () => {
    const entry = entries.get(key);
    entry?.members.delete(member);
    if (entry?.members.size !== 0) return;
    entry.state.ids = [];
    entry.version++;
  });
}

/** @param {Request} request @param {URL} url @param {Response} response */
async function hook(request, url, response) {
  const isOpen = options.includes("open") || (options.includes("open-get") && request.method === "GET");
  if (!isOpen && request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = url.searchParams.get("key") ?? "";
  const { traceparent, tracestate } = request.headers;
  if (traceparent) report.traced.push(`${request.method} ${key} ${traceparent} ${tracestate}`);
  if (request.method === "GET") return pack(key, request, response);
  if (request.method === "PUT") return unpack(key, request, response);

  const { keys, reason } = /** @type {{ keys: string[], reason: string }} */ (await json(request));
  for (const key of keys) {
    entries.delete(key);
    report.forgotten[key] = reason;
  }
  if (!keys.includes("stuck")) response.writeHead(204).end();
}

/** @param {Request} request @param {URL} url @param {Response} response */
function ring(request, url, response) {
  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  const key = url.searchParams.get("key") ?? "";
  if (key === "fatal") process.exit(1);
  if (key === "failing" && !existsSync("mended")) return response.writeHead(500).end();
  entryOf(key).state.alarm = undefined;
  append(entryOf(key), "rung");
  appendFileSync("rung", `${key}\n`);
  response.setHeader("mandoline-mark", markOf(key)).writeHead(204).end();
}

/** @param {string} key @param {Request} request @param {Response} response */
function pack(key, request, response) {
  report.gets++;
  const fault = faults.get(key);
  if (fault === "hang") return;
  const entry = entries.get(key);
  // A serialiser has failed after the head, and only the end of the connection ends the body.
  if (fault === "unframed")
    return request.socket.end(`HTTP/1.0 200 OK\r\nmandoline-mark: ${entry?.mark}\r\n\r\n{"ids":[`);
  if (entry?.mark) response.setHeader("mandoline-mark", entry.mark);
  if (entry?.hasVersions) response.setHeader("mandoline-version", entry.version);
  const alarm = entry?.state.alarm;
  if (options.includes("unknown-alarms")) response.setHeader("mandoline-alarm", "unknown");
  else if (options.includes("alarms") || alarm) response.setHeader("mandoline-alarm", alarm ?? "none");
  if (fault) return response.writeHead(Number(fault)).end();
  // These two keys have work that no request stands for.
  if (key === "busy" && !existsSync("rest")) response.setHeader("mandoline-busy", "1");
  if (key === "ticking" && !existsSync("rest") && entry) append(entry, "tick");

  if (!entry?.state.ids.length) return response.writeHead(204).end();
  if (options.includes("etag")) {
    // Versions begin again at each PUT, so a gate that kept an ETag over a PUT would miss a change.
    const tag = `"${entry.version}"`;
    response.setHeader("etag", tag);
    if (request.headers["if-none-match"] === tag) {
      report.not_modified++;
      return response.writeHead(304).end();
    }
  }
  response.end(JSON.stringify(entry.state));
}

/** @param {string} key @param {Request} request @param {Response} response */
async function unpack(key, request, response) {
  const body = await text(request);
  if (body === "fatal") process.exit(1);
  if (body && (release === "forgets" || !body.startsWith("{"))) return response.writeHead(422).end("unknown format");

  entries.delete(key);
  const entry = entryOf(key);
  if (body) entry.state = JSON.parse(body);
  entry.mark = request.headers["mandoline-mark"]?.toString();
  if (entry.mark && !options.includes("unmarked")) response.setHeader("mandoline-mark", entry.mark);
  entry.hasVersions = options.includes("inline") && "mandoline-inline" in request.headers;
  if (entry.hasVersions) response.setHeader("mandoline-version", entry.version);
  response.writeHead(204).end();
}

/** Does what the gate cannot see coming, and answers 404 if that needs a key or a request that is missing.
 * @param {URL} url @param {Response} response */
function control(url, response) {
  const { key, id, fault, output } = Object.fromEntries(url.searchParams);
  const entry = entries.get(key);
  const action = url.pathname.slice("/_test/".length);
  if (action === "evict") {
    entries.delete(key);
  } else if (action === "fail") {
    faults.set(key, fault);
  } else if (action === "append" && entry) {
    append(entry, id);
  } else if (action === "emit" && entry?.held && !entry.held.writableEnded) {
    append(entry, id);
    if (output === "head") entry.held.flushHeaders();
    if (output === "chunk") entry.held.write(id);
    if (output === "end") entry.held.end();
  } else if (action === "send" && entry?.sendLate) {
    entry.sendLate();
    entry.sendLate = undefined;
  } else if (action !== "report" && !(action === "find-late" && entry?.sendLate)) {
    return response.writeHead(404).end();
  }
  response.end(JSON.stringify(report));
}
