// `node server.mjs HOST PORT`: reads a request for /KEY/BYTES to its end, and responds with that many bytes.
// `/served` has the number of those requests.
import { createServer } from "node:http";

const bytes = Buffer.alloc(8 << 20, "x");
let served = 0;
// Without a timeout, the server never closes a connection just as a proxy reuses it.
createServer({ keepAliveTimeout: 0 }, (request, response) => {
  if (request.url === "/served") return response.end(String(served));
  request.resume().on("end", () => {
    served++;
    const body = bytes.subarray(0, Number(request.url.split("/")[2]));
    response.writeHead(200, { "cache-control": "max-age=600", "content-length": body.length }).end(body);
  });
}).listen({ host: process.argv[2], port: Number(process.argv[3]), backlog: 4096 });
