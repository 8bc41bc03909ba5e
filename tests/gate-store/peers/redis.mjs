// Keeps profiles in Redis, and none in memory: `node redis.mjs PORT REDIS_PORT`. Commands of concurrent requests
// share a pipeline, so their writes can share a sync.
//
// A write is a read and a conditional update. Writers of one key wait for each other in this process, because they
// would otherwise spend their time on retries.
import { createServer } from "node:http";
import { Redis } from "ioredis";
import { decode, statusOf, visit } from "../servers/profile.mjs";

const UPDATE = `
  if (redis.call('HGET', KEYS[1], 'version') or '0') ~= ARGV[1] then return 0 end
  redis.call('HSET', KEYS[1], 'version', ARGV[1] + 1, 'state', ARGV[2])
  return 1`;

const redis = /** @type {Redis & { update(key: string, version: string, state: string): Promise<number> }} */ (
  new Redis({ host: "127.0.0.1", port: Number(process.argv[3]), enableAutoPipelining: true })
);
redis.defineCommand("update", { numberOfKeys: 1, lua: UPDATE });
/** @type {Map<string, Promise<unknown>>} */
const lastWrites = new Map();

createServer(async (request, response) => {
  const key = (request.url ?? "").slice(1);
  const profile = request.method === "POST" ? await queueWrite(key) : decode((await redis.hget(key, "state")) ?? "");
  response.statusCode = statusOf(request);
  response.end(String(profile.visits));
}).listen(Number(process.argv[2]), "127.0.0.1");

/** @param {string} key */
async function queueWrite(key) {
  const written = lastWrites.get(key)?.then(() => write(key)) ?? write(key);
  lastWrites.set(key, written);
  const profile = await written;
  if (lastWrites.get(key) === written) lastWrites.delete(key);
  return profile;
}

/** @param {string} key */
async function write(key) {
  for (;;) {
    const [version, state] = await redis.hmget(key, "version", "state");
    const profile = decode(state ?? "");
    visit(profile, key);
    if (await redis.update(key, version ?? "0", JSON.stringify(profile))) return profile;
  }
}
