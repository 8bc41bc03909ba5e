// An MCP server with sessions. The SDK cannot pack a session, so each stays at its server until it
// ends or is idle.

import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { McpServer } from "@modelcontextprotocol/sdk/server/mcp.js";
import { StreamableHTTPServerTransport } from "@modelcontextprotocol/sdk/server/streamableHttp.js";

/** @import { IncomingMessage, ServerResponse } from "node:http" */

/** @type {Map<string, StreamableHTTPServerTransport>} */
const sessions = new Map();

/** @param {string} id */
async function openSession(id) {
  let calls = 0;
  const server = new McpServer({ name: "counter", version: "1.0.0" });
  server.registerTool("count", { description: "Counts its calls in this session" }, () => ({
    content: [{ type: "text", text: String(++calls) }],
  }));
  const transport = new StreamableHTTPServerTransport({
    sessionIdGenerator: () => id,
    onsessioninitialized: () => void sessions.set(id, transport),
    onsessionclosed: () => void sessions.delete(id),
  });
  await server.connect(transport);
  return transport;
}

/**
 * @param {IncomingMessage} request
 * @param {ServerResponse} response
 */
async function unload(request, response) {
  // Only the gate can send this header.
  if (request.headers["mandoline-hook"] !== "1") return response.writeHead(403).end();
  // This tells the gate that the server looks after its own state.
  if (request.method !== "POST") return response.writeHead(405).end();
  const { keys, reason } = /** @type {{keys: string[], reason: string}} */ (await json(request));
  const busy = keys.filter((id) => sessions.has(id));
  if (reason === "moved" && busy.length > 0) return response.writeHead(409).end(JSON.stringify({ busy }));
  for (const id of busy) {
    await sessions.get(id)?.close();
    sessions.delete(id);
  }
  response.end();
}

/**
 * @param {IncomingMessage} request
 * @param {ServerResponse} response
 */
async function answer(request, response) {
  if (request.url?.split("?")[0] === "/_unload") return unload(request, response);
  if (request.url !== "/mcp") return response.end("the endpoint is /mcp\n");
  // The proxy draws this key for a request without a session, and sends the request to its owner.
  const newId = request.headers["mandoline-new-key"]?.toString();
  if (newId && sessions.has(newId)) return response.writeHead(409).end("this session exists\n");
  const session = newId ? await openSession(newId) : sessions.get(String(request.headers["mcp-session-id"]));
  // This status tells a client to begin a new session.
  if (!session) return response.writeHead(404).end("there is no such session\n");
  await session.handleRequest(request, response);
}

createServer((request, response) => {
  answer(request, response).catch((error) => response.destroy(error));
}).listen(Number(process.env.PORT), process.env.HOST);
