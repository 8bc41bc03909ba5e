// The server behind each hop: `node hop.mjs ADDRESS`, where ADDRESS is a port or the path of a Unix socket.
import { createServer } from "node:http";

const address = process.argv[2];
// A hop keeps its connections while the others have their turns.
const server = createServer({ keepAliveTimeout: 600_000 }, (request, response) => {
  // A gate refuses to start if anyone can call the hook.
  if (request.url?.startsWith("/_keys")) response.writeHead(request.headers["mandoline-hook"] ? 204 : 403).end();
  else response.end("1");
});
server.listen(Number(address) ? { port: Number(address), host: "127.0.0.1" } : { path: address });
