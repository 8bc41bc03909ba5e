// Gives each key one object, and answers the calls of a gate with `--hook /_keys`.

export { keyOf } from "./entries.js";
export { Keys } from "./keys.js";
export { RequestError } from "./requests.js";

/**
 * @template T
 * @typedef {import("./lifecycle.js").Lifecycle<T>} Lifecycle
 */
