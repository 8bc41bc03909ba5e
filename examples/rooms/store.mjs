// Documents in files, in place of your database.
//
// Each owner writes to a file that is named after its fencing token, and the greatest token counts.
// So a late write of a former owner changes nothing.

import { createHash, randomUUID } from "node:crypto";
import { mkdir, readdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

const STORE = process.env.STORE ?? "store";
/** Makes each write as slow as that of a busy database. */
const WRITE_DELAY_MS = Number(process.env.WRITE_DELAY_MS ?? 0);

/** @param {string} name */
const folderOf = (name) => join(STORE, createHash("sha256").update(name).digest("hex"));

/**
 * Returns the newest state of a document, and makes it this owner's.
 * @param {string} name
 * @param {string} token
 */
export async function load(name, token) {
  const folder = folderOf(name);
  await mkdir(folder, { recursive: true });
  const files = (await readdir(folder)).filter((file) => !file.endsWith(".new")).sort();
  const newest = files.at(-1);
  if (newest !== undefined && newest > token) throw new Error(`another server owns ${name} by now`);
  const state = newest === undefined ? new Uint8Array() : await readFile(join(folder, newest));
  await write(folder, token, state);
  await Promise.all(files.filter((file) => file !== token).map((file) => rm(join(folder, file), { force: true })));
  return state;
}

/**
 * Stores a document. An old token is no error, because the server retries after each error.
 * @param {string} name
 * @param {string} token
 * @param {Uint8Array} state
 */
export async function save(name, token, state) {
  await sleep(WRITE_DELAY_MS);
  await write(folderOf(name), token, state);
}

/**
 * @param {string} folder
 * @param {string} token
 * @param {Uint8Array} state
 */
async function write(folder, token, state) {
  const draft = join(folder, `${randomUUID()}.new`);
  await writeFile(draft, state);
  await rename(draft, join(folder, token));
}
