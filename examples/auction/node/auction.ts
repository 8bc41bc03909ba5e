// The rules of an auction. Times are milliseconds since 1970.

const KEEP_FINISHED_MS = 60 * 60 * 1000;

export type Outcome = "Accepted" | "TooLow" | "Closed" | "NoFunds";

export interface Bid {
  bidder: string;
  amount: number;
  /** Names the money that the bidder's wallet holds for this bid. */
  hold: string;
}

/** A call to a wallet, which pays out a hold or releases it. */
export interface Settlement {
  bidder: string;
  hold: string;
  capture: boolean;
}

export interface Auction {
  ends: number;
  high: Bid | null;
  closed_at: number | null;
  bids: number;
  /** A settlement is saved with the change that causes it, so no crash can separate the two. */
  outbox: Settlement[];
  /** So many settlements at the start of the outbox were there at the last alarm. */
  ready: number;
  sendAt: number;
}

export function create(ends: number): Auction {
  return { ends, high: null, closed_at: null, bids: 0, outbox: [], ready: 0, sendAt: 0 };
}

export function view({ ends, high, closed_at, bids }: Auction) {
  return { ends, high: high && { bidder: high.bidder, amount: high.amount }, closed_at, bids };
}

export function place(auction: Auction, bid: Bid, isHeld: boolean): Outcome {
  const outcome = judge(auction, bid, isHeld);
  if (outcome === "Accepted") {
    if (auction.high) enqueue(auction, auction.high, false);
    auction.high = bid;
    auction.bids++;
  } else if (isHeld) {
    enqueue(auction, bid, false);
  }
  return outcome;
}

export function alarmAt({ outbox, sendAt, closed_at, ends }: Auction): number {
  if (outbox.length > 0) return sendAt;
  return closed_at === null ? ends : closed_at + KEEP_FINISHED_MS;
}

/** Returns true if this call has closed the auction. */
export function closeIfDue(auction: Auction): boolean {
  if (auction.closed_at !== null || Date.now() < auction.ends) return false;
  auction.closed_at = Date.now();
  if (auction.high) enqueue(auction, auction.high, true);
  return true;
}

/**
 * The gate holds back responses until a change is saved, but not the server's own calls. A crash could still
 * undo the newest bid, after its settlement has released the hold of the bid before it. So a settlement waits
 * for its second alarm: the gate saves the state before each alarm.
 */
export async function sendOutbox(auction: Auction, send: (settlement: Settlement) => Promise<unknown>): Promise<void> {
  await Promise.all(auction.outbox.slice(0, auction.ready).map(send));
  auction.outbox.splice(0, auction.ready);
  auction.ready = auction.outbox.length;
  // An alarm that keeps its time counts as failed.
  auction.sendAt = Date.now() + 1;
}

export function isOutdated(auction: Auction): boolean {
  return auction.closed_at !== null && auction.outbox.length === 0 && alarmAt(auction) <= Date.now();
}

function judge({ closed_at, ends, high }: Auction, bid: Bid, isHeld: boolean): Outcome {
  if (closed_at !== null || Date.now() >= ends) return "Closed";
  if (high && high.amount >= bid.amount) return "TooLow";
  return isHeld ? "Accepted" : "NoFunds";
}

function enqueue(auction: Auction, { bidder, hold }: Bid, capture: boolean): void {
  if (auction.outbox.length === 0) auction.sendAt = Date.now();
  auction.outbox.push({ bidder, hold, capture });
}
