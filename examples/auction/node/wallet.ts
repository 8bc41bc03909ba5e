// The rules of a wallet.

export interface Hold {
  amount: number;
  /** A hold ends by itself, because a crash can lose its bid, and the bidder may never repeat that bid. */
  until: number;
}

export interface Wallet {
  /** Includes the money that is held. */
  balance: number;
  holds: Record<string, Hold>;
}

export function dropOutdatedHolds({ holds }: Wallet): void {
  for (const [id, { until }] of Object.entries(holds)) if (until <= Date.now()) delete holds[id];
}

/** Returns false if the wallet has too little free money. */
export function hold(wallet: Wallet, id: string, wanted: Hold): boolean {
  dropOutdatedHolds(wallet);
  if (wallet.holds[id]) return true;
  const held = Object.values(wallet.holds).reduce((sum, { amount }) => sum + amount, 0);
  if (wallet.balance - held < wanted.amount) return false;
  wallet.holds[id] = wanted;
  return true;
}

/** A repeat finds no hold, and so changes nothing. */
export function settle(wallet: Wallet, id: string, capture: boolean): void {
  if (capture) wallet.balance -= wallet.holds[id]?.amount ?? 0;
  delete wallet.holds[id];
}
