// The logic that all servers of the benchmark share. `POST /KEY` counts a visit, and `GET /KEY` reads. Both respond
// with the number of visits. A key begins with a number, and its profile has that many KiB of notes.

/** @typedef {{ visits: number, notes: string }} Profile */

/** @param {string} state @returns {Profile} */
export function decode(state) {
  return state ? JSON.parse(state) : { visits: 0, notes: "" };
}

/** @param {Profile} profile @param {string} key */
export function visit(profile, key) {
  profile.notes ||= Array.from({ length: Number.parseInt(key, 10) }, randomKib).join("");
  profile.visits++;
}

/**
 * The client counts the acknowledged writes by their status.
 * @param {{ method?: string }} request
 */
export function statusOf({ method }) {
  return method === "POST" ? 201 : 200;
}

/** The notes are random, so that a database cannot compress them away. */
function randomKib() {
  // Spreading the bytes would take several times as long.
  return btoa(Reflect.apply(String.fromCharCode, null, crypto.getRandomValues(new Uint8Array(768))));
}
