// The logic that both servers of the benchmark share. `POST /KEY?bytes=N` counts a visit, and gives a new profile
// N bytes of notes. `GET /KEY` reads. Both answer with the number of visits.
import { randomBytes } from "node:crypto";

/** @typedef {{ visits: number, notes: string }} Profile */

/** @param {string} state @returns {Profile} */
export function decode(state) {
  return state ? JSON.parse(state) : { visits: 0, notes: "" };
}

/** @param {Profile} profile @param {URL} url */
export function visit(profile, url) {
  const bytes = Number(url.searchParams.get("bytes"));
  // The notes are random, so that PostgreSQL cannot compress them away.
  profile.notes ||= randomBytes(bytes).toString("base64").slice(0, bytes);
  profile.visits++;
}
