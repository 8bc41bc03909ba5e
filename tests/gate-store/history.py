"""Appends unique ids to the lists of a service, and checks that no acknowledged id is lost."""

import itertools
import json
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from urllib.parse import quote, urlencode

from clients import Response, Stream, WebSocket, ask
from service import Service

# Ten writes a second for each key are enough to meet each fault, and need little CPU time.
PAUSE_SECONDS = 0.1


class History:
    """Each key must have one client at a time, so that its ids have an order."""

    def __init__(self, service: Service) -> None:
        self.service = service
        self.numbers = itertools.count()
        self.sent: defaultdict[str, set[str]] = defaultdict(set)
        # The ids that were acknowledged or read. Any other id may or may not be in its list.
        self.seen: defaultdict[str, list[str]] = defaultdict(list)
        self.failures: list[Response] = []

    def new_id(self, key: str) -> str:
        # All ids have the same length, so that none is a part of another.
        new = f"id{next(self.numbers):06}"
        self.sent[key].add(new)
        return new

    def try_append(self, key: str, **query: int | str) -> Response:
        new = self.new_id(key)
        response = ask(self.service.port, "POST", f"/{quote(key, safe='')}?{urlencode({'id': new, **query})}")
        if response.status == 200:
            self.seen[key].append(new)
        else:
            self.failures.append(response)
        return response

    def append(self, *keys: str) -> None:
        for key in keys:
            response = self.try_append(key)
            assert response.status == 200, (key, response)

    def until_appended(self, *keys: str) -> None:
        for key in keys:
            self.until_one_appended(key)

    def until_one_appended(self, key: str) -> None:
        self.service.until(f"{key} takes a write", lambda: self.try_append(key).status == 200)

    def try_append_in_room(self, key: str, member: Stream) -> bool:
        """Returns whether the member got the id before its connection ended."""
        if isinstance(member, WebSocket):
            new = self.new_id(key)
            member.send(new)
        else:
            new = self.append_by_timer(self.service.owner(key), key)
        is_acknowledged = member.read_through(new) is not None
        if is_acknowledged:
            self.seen[key].append(new)
        return is_acknowledged

    def append_by_timer(self, gate: str, key: str) -> str:
        """Changes a key without a request, and returns the id."""
        new = self.new_id(key)
        assert self.service.control(gate, "append", key=key, id=new), f"{gate} has not loaded {key}"
        return new

    @contextmanager
    def busy(self, *keys: str) -> Iterator[None]:
        """Appends to the keys during the block."""
        stop = Event()

        def keep_appending(key: str) -> None:
            self.try_append(key)
            while not stop.wait(PAUSE_SECONDS):
                self.try_append(key)

        with ThreadPoolExecutor(len(keys)) as pool:
            running = pool.map(keep_appending, keys)
            try:
                yield
            finally:
                stop.set()
            list(running)

    def until_progress(self, *keys: str) -> None:
        """Waits for three more writes to each of these busy keys."""
        goals = {key: len(self.seen[key]) + 3 for key in keys}
        self.service.until("more writes", lambda: all(len(self.seen[key]) >= goals[key] for key in keys))

    def try_read(self, key: str) -> Response:
        response = ask(self.service.port, "GET", f"/{quote(key, safe='')}")
        if response.status == 200:
            ids = json.loads(response.text)
            self.judge(key, ids)
            self.seen[key] = ids
        return response

    def check(self) -> None:
        """Checks each key's row, and then the list that the service answers with."""
        for key in list(self.sent):
            self.judge(key, self.saved(key))
            self.until_read(key)

    def until_read(self, key: str) -> None:
        self.service.until(f"{key} can be read", lambda: self.try_read(key).status == 200)

    def check_after_crash(self) -> None:
        self.service.crash_and_restart()
        self.check()

    def saved(self, key: str) -> list[str]:
        state = self.service.saved_state(key)
        return json.loads(state)["ids"] if state else []

    def forget(self, key: str) -> None:
        """After a deletion, no older id may appear again."""
        self.sent[key], self.seen[key] = set(), []

    def judge(self, key: str, ids: list[str]) -> None:
        seen = self.seen[key]
        assert len(set(ids)) == len(ids), f"{key!r} has an id twice: {ids}"
        assert set(ids) <= self.sent[key], f"{key!r} has foreign or deleted ids: {set(ids) - self.sent[key]}"
        assert set(seen) <= set(ids), f"{key!r} has lost {sorted(set(seen) - set(ids))}, and has {ids}"
        assert sorted(seen, key=ids.index) == seen, f"{key!r} has the order {ids}, not {seen}"


def assert_store_error(response: Response, *statuses: int) -> None:
    assert response.status in statuses and response.is_store_error, response
