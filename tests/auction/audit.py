"""Compares what the bidders were told with what the service has."""

from collections import Counter
from typing import Any

from bidders import WALLETS, Auction, Bidders, now
from market import Market


class Audit:
    def __init__(self, market: Market, bidders: Bidders) -> None:
        self.market, self.bidders = market, bidders
        # The first closing time that the database had for each auction. A second closing would change it.
        self.closed_at: dict[str, int] = {}

    def note_closings(self) -> bool:
        """Sends no request. Returns true if all auctions are closed."""
        for auction in list(self.bidders.auctions):
            is_due = auction.name not in self.closed_at and auction.ends < now()
            if is_due and (closed_at := self.market.saved_closing_time(auction.name)):
                self.closed_at[auction.name] = closed_at
        return len(self.closed_at) == len(self.bidders.auctions)

    def check(self) -> str:
        """The bidders must have stopped. Returns a summary."""
        self.market.until("each auction has closed, with no request for it", self.note_closings)
        # No request reaches an auction before this wait has ended, so only alarms can empty the outboxes.
        try:
            self.market.until("no hold is left", lambda: not any(it["holds"] for it in self.wallets().values()))
        except AssertionError as timeout:
            raise AssertionError(self.wallets()) from timeout

        auctions = self.bidders.auctions
        for auction in auctions:
            self.check_auction(auction)
        won = self.check_money()
        outcomes = Counter(self.bidders.outcomes)
        assert outcomes.keys() == {"Accepted", "TooLow", "Closed", "NoFunds"}, outcomes
        quiet = sum(auction.last_answer_at < auction.ends for auction in auctions)
        assert quiet > 0, "each auction had a request after its end"
        late = sorted(self.closed_at[auction.name] - auction.ends for auction in auctions)
        return (
            f"{len(auctions)} auctions closed once, {quiet} of them with no request after their end; "
            f"late by {late[len(late) // 2]} ms (median), {late[-1]} ms at most\n"
            f"bids: {dict(outcomes)}; {len(self.bidders.deposits)} deposits; {won} won and paid; no hold is left"
        )

    def check_auction(self, auction: Auction) -> None:
        amount, bidder = max(auction.accepted, default=(0, ""))
        expected = {
            "ends": auction.ends,
            "high": {"bidder": bidder, "amount": amount} if bidder else None,
            "closed_at": self.closed_at[auction.name],
            "bids": len(auction.accepted),
        }
        view = self.bidders.client.call("GET", f"/auctions/{auction.name}")
        assert view == expected, f"{auction.name} is {view}, but should be {expected}"
        assert view["closed_at"] >= auction.ends, f"{auction.name} has closed early: {view}"
        amounts = [amount for amount, _ in auction.accepted]
        assert len(set(amounts)) == len(amounts), f"{auction.name} has accepted an amount twice: {auction.accepted}"

    def check_money(self) -> int:
        """Returns the sum of the winning bids."""
        expected = dict.fromkeys(WALLETS, 0)
        for wallet, amount in self.bidders.deposits:
            expected[wallet] += amount
        wins = [max(auction.accepted) for auction in self.bidders.auctions if auction.accepted]
        for amount, wallet in wins:
            expected[wallet] -= amount
        balances = {name: wallet["balance"] for name, wallet in self.wallets().items()}
        assert balances == expected, f"the balances are {balances}, but should be {expected}"
        assert min(balances.values()) >= 0, balances
        return sum(amount for amount, _ in wins)

    def wallets(self) -> dict[str, Any]:
        return {name: self.bidders.client.call("GET", f"/wallets/{name}") for name in WALLETS}
