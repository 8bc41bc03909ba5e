"""Clients that open auctions, deposit money and bid, and note each answer that they get."""

import json
import time
import uuid
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from random import Random
from threading import Event, Lock
from typing import Any

from clients import TIMEOUT_SECONDS

WALLETS = [f"w{number}" for number in range(12)]
OPEN_AUCTIONS = 4
# An auction lasts for a few kills.
DURATION_MS = (4_000, 20_000)
PAUSE_SECONDS = 0.1


@dataclass
class Auction:
    name: str
    ends: int
    # Half of the auctions get bids until after their end. The others get none for their last seconds.
    bids_until: int
    accepted: list[tuple[int, str]] = field(default_factory=list)
    last_answer_at: int = 0


class Client:
    """With `repeats`, it sends a request again until it has an answer. Otherwise any failure fails the test."""

    def __init__(self, port: int) -> None:
        self.port, self.repeats = port, True
        self.failures: list[str] = []
        self.answers = 0

    def call(self, method: str, path: str, body: object = None, request_id: str = "") -> Any:
        headers = {"content-type": "application/json", "idempotency-key": request_id or str(uuid.uuid4())}
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            status, text = self.send(method, path, None if body is None else json.dumps(body), headers)
            if 200 <= status < 300:
                self.answers += 1
                return json.loads(text or "null")
            failure = f"{method} {path}: {status} {text}"
            assert self.repeats and (status == 0 or status >= 500) and time.monotonic() < deadline, failure
            self.failures.append(failure)
            time.sleep(PAUSE_SECONDS)

    def send(self, method: str, path: str, body: str | None, headers: dict[str, str]) -> tuple[int, str]:
        """The status is 0 if there is no whole response."""
        try:
            with closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)) as connection:
                connection.request(method, path, body, headers)
                response = connection.getresponse()
                return response.status, response.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            return 0, repr(error)


class Bidders:
    """Each thread calls `run`, and they share these books."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.lock = Lock()
        self.auctions: list[Auction] = []
        self.being_opened = 0
        self.deposits: list[tuple[str, int]] = []
        self.outcomes: list[str] = []

    def deposit(self, random: Random, wallet: str) -> None:
        amount = random.randint(1, 100)
        self.write(random, f"/wallets/{wallet}/deposits", {"amount": amount})
        self.deposits.append((wallet, amount))

    def run(self, random: Random, stop: Event) -> None:
        while not stop.wait(random.uniform(0, 2 * PAUSE_SECONDS)):
            if random.random() < 0.15:
                self.deposit(random, random.choice(WALLETS))
            elif auction := self.choose_auction(random):
                self.bid(random, auction)
            else:
                self.open_auction(random)

    def choose_auction(self, random: Random) -> Auction | None:
        """Returns nothing if the caller has to open one."""
        with self.lock:
            running = [auction for auction in self.auctions if auction.bids_until > now()]
            if not running or len(running) + self.being_opened < OPEN_AUCTIONS:
                self.being_opened += 1
                return None
            auction = random.choice(running)
            return auction

    def open_auction(self, random: Random) -> None:
        ends = now() + random.randint(*DURATION_MS)
        auction = Auction(f"a{random.getrandbits(64):x}", ends, ends + random.choice([-3_000, 500]))
        self.client.call("PUT", f"/auctions/{auction.name}", {"ends": ends})
        with self.lock:
            auction.last_answer_at = now()
            self.auctions.append(auction)
            self.being_opened -= 1

    def bid(self, random: Random, auction: Auction) -> None:
        bidder = random.choice(WALLETS)
        high, _ = max(auction.accepted, default=(0, ""))
        # No wallet can pay for the rare large bid.
        amount = 10**9 if random.random() < 0.05 else max(1, high + random.randint(-1, 4))
        outcome = self.write(random, f"/auctions/{auction.name}/bids", {"bidder": bidder, "amount": amount})
        with self.lock:
            self.outcomes.append(outcome)
            if outcome == "Accepted":
                auction.accepted.append((amount, bidder))
            auction.last_answer_at = now()

    def write(self, random: Random, path: str, body: object) -> Any:
        """Few kills fall between a commit and its response, so some requests are also sent twice on purpose."""
        request_id = str(uuid.uuid4())
        answer = self.client.call("POST", path, body, request_id)
        if random.random() < 0.1:
            again = self.client.call("POST", path, body, request_id)
            assert again == answer, f"{path} {body}: the answer was {answer}, and the repeat's is {again}"
        return answer


def now() -> int:
    return time.time_ns() // 1_000_000
