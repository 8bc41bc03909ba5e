// Auctions that close by themselves, and wallets that pay for them. The key is the path's second segment.

import { randomUUID } from "node:crypto";
import express, { type Request, type Response } from "express";
import { Keys, keyOf } from "mandoline-keys";
import * as auctions from "./auction.js";
import { callWallet, digest, fail, onlyAuctions, reportError, requireName, requireNumber } from "./http.js";
import * as wallets from "./wallet.js";

/** The winner's hold has to outlast any outage that delays the payment. */
const HOLD_AFTER_END_MS = 24 * 60 * 60 * 1000;

/** An auction and a wallet with the same name share a key. */
interface State {
  auction?: auctions.Auction;
  wallet?: wallets.Wallet;
  /** These do not move with the key: the gate ends their streams, and they reconnect. */
  watchers: Set<Response>;
}

const keys = new Keys<State>({
  format: 1,
  rememberRequests: 10 * 60 * 1000,
  load: () => ({ watchers: new Set() }),
  pack: ({ auction, wallet }) => JSON.stringify({ auction, wallet }),
  unpack: (bytes) => ({ ...JSON.parse(bytes.toString()), watchers: new Set() }),
  isEmpty: ({ auction, wallet }) => !auction && !wallet,
  close: endWatchers,
  alarmAt: ({ auction }) => auction && auctions.alarmAt(auction),
  async alarm(state) {
    const auction = auctionOf(state);
    if (auctions.closeIfDue(auction)) publish(state);
    await auctions.sendOutbox(auction, ({ bidder, hold, capture }) => callWallet(bidder, "settle", hold, { capture }));
    if (!auctions.isOutdated(auction)) return;
    state.auction = undefined;
    endWatchers(state);
  },
});

const app = express();
app.use((request, response, next) => keys.answerGate(request, response) || next());
app.use(express.json({ type: () => true }));

app.put("/auctions/:id", async (request, response) => {
  const ends = requireNumber("ends", request.body?.ends);
  const state = await keys.get(request);
  state.auction ??= auctions.create(ends);
  response.json(auctions.view(state.auction));
});

app.get("/auctions/:id", async (request, response) => {
  response.json(auctions.view(auctionOf(await keys.get(request))));
});

app.get("/auctions/:id/watch", async (request, response) => {
  const state = await keys.get(request);
  const event = eventOf(state);
  response.writeHead(200, { "content-type": "text/event-stream" }).write(event);
  state.watchers.add(response);
  response.on("close", () => state.watchers.delete(response));
});

app.post("/auctions/:id/bids", async (request, response) => {
  const bidder = requireName("bidder", request.body?.bidder);
  const amount = requireNumber("amount", request.body?.amount);
  const known = await earlierOutcome(request);
  if (known) return response.json(known);

  // Each attempt of a bid names the same hold, so a crash between the two steps holds no money twice.
  const { ends } = auctionOf(await keys.get(request));
  const id = request.get("idempotency-key") ?? randomUUID();
  const hold = digest(JSON.stringify([keyOf(request), ends, id, amount])).toString("hex", 0, 16);
  const isHeld = await callWallet(bidder, "hold", hold, { amount, until: ends + HOLD_AFTER_END_MS });
  const outcome = await once(request, (state) => {
    const outcome = auctions.place(auctionOf(state), { bidder, amount, hold }, isHeld === true);
    if (outcome === "Accepted") publish(state);
    return outcome;
  });
  response.json(outcome);
});

app.get("/wallets/:name", async (request, response) => {
  const wallet = (await keys.get(request)).wallet ?? fail(404, "there is no such wallet");
  wallets.dropOutdatedHolds(wallet);
  response.json(wallet);
});

app.post("/wallets/:name/deposits", async (request, response) => {
  const amount = requireNumber("amount", request.body?.amount);
  const balance = await once(request, (state) => {
    const balance = requireNumber("the new balance", (state.wallet?.balance ?? 0) + amount);
    state.wallet = { holds: {}, ...state.wallet, balance };
    return balance;
  });
  response.json({ balance });
});

app.use("/wallets/:name/holds", onlyAuctions);

// Without `once`, a late repeat would bring back a hold that is settled.
app.post("/wallets/:name/holds/:id/hold", async (request, response) => {
  response.json(await once(request, ({ wallet }) => !!wallet && wallets.hold(wallet, request.params.id, request.body)));
});

app.post("/wallets/:name/holds/:id/settle", async (request, response) => {
  const { wallet } = await keys.get(request);
  if (wallet) wallets.settle(wallet, request.params.id, request.body.capture);
  response.json(null);
});

app.use(reportError);
app.listen(Number(process.env.PORT), process.env.HOST ?? "127.0.0.1");

function once<R>(request: Request, change: (state: State) => R): Promise<R> {
  return keys.once(request, JSON.stringify(request.body), change);
}

/** A change that throws records nothing, so this only looks the id up. A bid with a bad id then holds no money. */
async function earlierOutcome(request: Request): Promise<auctions.Outcome | undefined> {
  const isNew = new Error();
  try {
    return await once(request, () => {
      throw isNew;
    });
  } catch (error) {
    if (error !== isNew) throw error;
  }
}

function auctionOf(state: State): auctions.Auction {
  return state.auction ?? fail(404, "there is no such auction");
}

function eventOf(state: State): string {
  return `data: ${JSON.stringify(auctions.view(auctionOf(state)))}\n\n`;
}

/** The gate holds each event until the change is saved. */
function publish(state: State): void {
  for (const watcher of state.watchers) watcher.write(eventOf(state));
}

function endWatchers({ watchers }: State): void {
  for (const watcher of watchers) watcher.end();
  watchers.clear();
}
