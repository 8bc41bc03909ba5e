// Checks of what callers send, and the calls from auctions to wallets.

import { createHash, timingSafeEqual } from "node:crypto";
import type { ErrorRequestHandler, RequestHandler } from "express";

const PROXY = process.env.AUCTION_PROXY ?? "http://127.0.0.1:8080";
const SECRET = process.env.AUCTION_SECRET ?? "";
if (!SECRET) throw new Error("set AUCTION_SECRET to a random text, the same for all servers");

/** An alarm has to end within the 15 s that the gate waits for it. */
const CALL_TIMEOUT_MS = 10_000;
/** This is the end of the year 9999 as a time, and far below the largest exact number as an amount. */
const NUMBER_MAX = 253_402_300_799_999;

export function fail(status: number, message: string): never {
  throw Object.assign(new Error(message), { status });
}

export function requireNumber(name: string, value: unknown): number {
  if (typeof value === "number" && Number.isInteger(value) && value > 0 && value <= NUMBER_MAX) return value;
  return fail(400, `${name} must be a whole number from 1 to ${NUMBER_MAX}`);
}

export function requireName(name: string, value: unknown): string {
  if (typeof value === "string" && /^[\w-]{1,64}$/.test(value)) return value;
  return fail(400, `${name} must have 1 to 64 letters, digits, hyphens or underscores`);
}

export function digest(text: string): Buffer {
  return createHash("sha256").update(text).digest();
}

/** The public reaches the same proxy as the auctions do, so their calls need a secret. */
export const onlyAuctions: RequestHandler = (request, _, next) => {
  const isKnown = timingSafeEqual(digest(request.get("auction-secret") ?? ""), digest(SECRET));
  if (!isKnown) fail(403, "only auctions may make this call");
  next();
};

/** The id of the hold is also that of the request, so that the proxy may repeat the call. */
export async function callWallet(name: string, action: "hold" | "settle", id: string, body: object): Promise<unknown> {
  const response = await fetch(`${PROXY}/wallets/${name}/holds/${id}/${action}`, {
    method: "POST",
    headers: { "auction-secret": SECRET, "content-type": "application/json", "idempotency-key": id },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(CALL_TIMEOUT_MS),
  }).catch((error) => fail(503, `cannot reach the wallet: ${error.message}`));
  return response.ok ? response.json() : fail(503, `the wallet says ${response.status}: ${await response.text()}`);
}

/** The handler of Express would show the stack to callers. */
export const reportError: ErrorRequestHandler = (error, _request, response, _next) => {
  if (!error.status) console.error(error);
  response.status(error.status ?? 500).json({ error: error.status ? error.message : "internal error" });
};
