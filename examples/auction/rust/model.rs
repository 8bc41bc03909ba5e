//! The rules of auctions and wallets. Times are milliseconds since 1970.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Auction {
    pub(crate) view: View,
    /// The hold that covers the highest bid.
    high_hold: String,
    /// What wallets have yet to learn. It is saved with the change that has caused it.
    pub(crate) outbox: Vec<Settlement>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) ends: u64,
    pub(crate) high: Option<Bid>,
    pub(crate) closed_at: Option<u64>,
    pub(crate) bids: u64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Bid {
    pub(crate) bidder: String,
    pub(crate) amount: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Accepted,
    TooLow,
    Closed,
    NoFunds,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settlement {
    pub(crate) bidder: String,
    pub(crate) hold: String,
    pub(crate) has_won: bool,
    due: u64,
}

impl Auction {
    pub(crate) fn new(ends: u64) -> Self {
        Self { view: View { ends, ..View::default() }, ..Self::default() }
    }

    pub(crate) fn next_alarm(&self) -> Option<u64> {
        let ends = self.view.closed_at.is_none().then_some(self.view.ends);
        self.outbox.iter().map(|it| it.due).chain(ends).min()
    }

    pub(crate) fn place(&mut self, bid: Bid, hold: String, is_held: bool, now: u64) -> Outcome {
        let outcome = match &self.view.high {
            _ if now >= self.view.ends || self.view.closed_at.is_some() => Outcome::Closed,
            Some(high) if high.amount >= bid.amount => Outcome::TooLow,
            _ if !is_held => Outcome::NoFunds,
            _ => Outcome::Accepted,
        };
        if matches!(outcome, Outcome::Accepted) {
            self.settle_high_bid(false, now);
            (self.view.high, self.high_hold) = (Some(bid), hold);
            self.view.bids += 1;
        } else if is_held && hold != self.high_hold {
            self.outbox.push(Settlement { bidder: bid.bidder, hold, has_won: false, due: now });
        }
        outcome
    }

    pub(crate) fn close_if_due(&mut self, now: u64) {
        if now >= self.view.ends && self.view.closed_at.is_none() {
            self.view.closed_at = Some(now);
            self.settle_high_bid(true, now);
        }
    }

    fn settle_high_bid(&mut self, has_won: bool, due: u64) {
        let Some(Bid { bidder, .. }) = self.view.high.clone() else { return };
        self.outbox.push(Settlement { bidder, hold: self.high_hold.clone(), has_won, due });
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Wallet {
    pub(crate) balance: u64,
    pub(crate) holds: BTreeMap<String, Hold>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Hold {
    pub(crate) amount: u64,
    /// A hold lapses, because a bidder may give up after a crash between the hold and the bid.
    pub(crate) until: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum WalletCall {
    Hold(String, Hold),
    Settle(Settlement),
}

impl Wallet {
    /// Returns false if the wallet cannot cover a hold.
    pub(crate) fn apply(&mut self, call: &WalletCall, now: u64) -> bool {
        match call {
            WalletCall::Hold(id, hold) => {
                self.holds.retain(|_, hold| hold.until > now);
                let held: u64 = self.holds.values().map(|hold| hold.amount).sum();
                if hold.amount > self.balance - held {
                    return false;
                }
                self.holds.insert(id.clone(), *hold);
            }
            WalletCall::Settle(Settlement { hold, has_won, .. }) => {
                let paid = self.holds.remove(hold).filter(|_| *has_won);
                self.balance -= paid.map_or(0, |hold| hold.amount);
            }
        }
        true
    }
}
