// Keeps profiles in memory by the npm package, behind a gate with `--store`: `node stored.mjs ADDRESS [unversioned]`.
// ADDRESS is a port or the path of a Unix socket. With `unversioned`, the lifecycle has no `version`.
import { createServer } from "node:http";
import { Keys, keyOf } from "../../../bindings/keys/node/src/index.js";
import { decode, statusOf, visit } from "./profile.mjs";

const [address, variant] = process.argv.slice(2);

/** @type {Keys<import("./profile.mjs").Profile>} */
const profiles = new Keys({
  format: 1,
  load: () => decode(""),
  pack: (profile) => JSON.stringify(profile),
  unpack: (bytes) => decode(bytes.toString()),
  version: variant === "unversioned" ? undefined : (profile) => profile.visits,
});

createServer(async (request, response) => {
  if (profiles.answerGate(request, response)) return;
  const profile = await profiles.get(request);
  if (request.method === "POST") visit(profile, keyOf(request));
  response.statusCode = statusOf(request);
  response.end(String(profile.visits));
}).listen(Number(address) ? { port: Number(address), host: "127.0.0.1" } : { path: address });
