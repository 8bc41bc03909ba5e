// Keeps each profile in a Durable Object of workerd, which serves reads from memory.
import { decode, statusOf, visit } from "../servers/profile.mjs";

/**
 * The parts of workerd's interface that this file uses.
 * @typedef {import("../servers/profile.mjs").Profile} Profile
 * @typedef {{ get(name: string): Profile | undefined, put(name: string, profile: Profile): void }} Storage
 * @typedef {{ getByName(name: string): { fetch(request: Request): Promise<Response> } }} Namespace
 */

export default {
  /** @param {Request} request @param {{ PROFILES: Namespace }} env */
  fetch: (request, env) => env.PROFILES.getByName(keyOf(request)).fetch(request),
};

export class StoredProfile {
  /** @param {{ storage: { kv: Storage } }} state */
  constructor(state) {
    this.storage = state.storage.kv;
    this.profile = this.storage.get("profile") ?? decode("");
  }

  /** @param {Request} request */
  fetch(request) {
    if (request.method === "POST") {
      visit(this.profile, keyOf(request));
      // workerd holds the response until this write is on the disk.
      this.storage.put("profile", this.profile);
    }
    return new Response(String(this.profile.visits), { status: statusOf(request) });
  }
}

/** @param {Request} request */
function keyOf({ url }) {
  return url.slice(url.lastIndexOf("/") + 1);
}
