// A server for the pack. It echoes each request. With `--carry`, keys that begin with "busy" cannot leave.
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

createServer(async (request, response) => {
  const body = await text(request).catch(() => "");
  if (request.url.startsWith("/_keys")) return response.writeHead(request.url.includes("key=busy") ? 409 : 204).end();
  response.end(JSON.stringify({ url: request.url, headers: request.rawHeaders, body }));
}).listen(process.env.PORT, "127.0.0.1");
