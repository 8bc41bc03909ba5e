// Keeps profiles in a table, and none in memory: `node stateless.mjs PORT`. It has eight connections, and
// prepares its statements.
//
// A write is a read and a conditional update, which is cheapest for a key with one writer. Once two writers of a key
// have collided, its writes lock the row in a transaction, which is cheapest for such a key.
import { createServer } from "node:http";
import pg from "pg";
import { decode, statusOf, visit } from "./profile.mjs";

const SELECT = { name: "select", text: "SELECT version, state FROM profiles WHERE key = $1" };
const LOCK = { name: "lock", text: `${SELECT.text} FOR UPDATE` };
const INSERT = { name: "insert", text: "INSERT INTO profiles VALUES ($1, $2 + 1, $3) ON CONFLICT DO NOTHING" };
const UPDATE = {
  name: "update",
  text: "UPDATE profiles SET version = $2 + 1, state = $3 WHERE key = $1 AND version = $2",
};

const pool = new pg.Pool({ connectionString: process.env.MANDOLINE_STORE, max: 8, idleTimeoutMillis: 0 });
await pool.query("CREATE TABLE profiles (key text PRIMARY KEY, version integer, state text)");
/** @type {Set<string>} */
const contended = new Set();

createServer(async (request, response) => {
  const key = (request.url ?? "").slice(1);
  const client = await pool.connect();
  const profile = request.method === "POST" ? await write(client, key) : (await read(client, SELECT, key)).profile;
  client.release();
  response.statusCode = statusOf(request);
  response.end(String(profile?.visits));
}).listen(Number(process.argv[2]), "127.0.0.1");

/** @param {pg.PoolClient} client @param {string} key */
async function write(client, key) {
  const written = contended.has(key) ? undefined : await tryWrite(client, SELECT, key);
  if (written) return written;
  contended.add(key);
  await client.query("BEGIN");
  const profile = await tryWrite(client, LOCK, key);
  await client.query("COMMIT");
  return profile;
}

/** @param {pg.PoolClient} client @param {pg.QueryConfig} query @param {string} key */
async function tryWrite(client, query, key) {
  const { version, profile } = await read(client, query, key);
  visit(profile, key);
  const values = [key, version, JSON.stringify(profile)];
  const { rowCount } = await client.query({ ...(version ? UPDATE : INSERT), values });
  return rowCount ? profile : undefined;
}

/** @param {pg.PoolClient} client @param {pg.QueryConfig} query @param {string} key */
async function read(client, query, key) {
  const [row] = (await client.query({ ...query, values: [key] })).rows;
  return { version: Number(row?.version ?? 0), profile: decode(row?.state ?? "") };
}
