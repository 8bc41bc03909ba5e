"""What the server knows about its keys, and which entry a request may use."""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Generic

from ._call import Call
from ._lifecycle import T
from ._request_log import RequestError, RequestLog
from ._versions import Versions

ARRIVAL_FIELD = "mandoline.arrival"
# No PUT has this mark, so the gate rejects even a read from an entry that it has not loaded.
WRONG_MARK = "none"


@dataclass
class Entry(Generic[T]):
    """Each PUT makes a new entry."""

    # The gate sends a mark with each PUT, and accepts only state and responses that come back with it. An entry that
    # a request has made has no mark, so its fresh value cannot replace the real state. A gate of 0.1.1 with `--carry`
    # sends no marks at all, so such an entry still serves requests.
    mark: str | None = None
    requests: RequestLog = field(default_factory=RequestLog)
    value: T | None = None
    # Counts the changes that the value's version does not show: those of the ids, and new values, which may repeat
    # the version of the old one.
    generation: int = 0
    # Whether the value follows from that of a PUT, so that a version with another lifecycle may have written it.
    is_imported: bool = False
    # The last GET has seen the key busy, so the gate's copy may lack the work's result.
    was_busy: bool = False
    versions: Versions | None = None
    # Guards the fields above, so that the gate never saves a change without its id, or half of a change.
    lock: threading.RLock = field(default_factory=threading.RLock)
    # An async `alarm` may outlast the gate's wait, and then a retry must not start another.
    ringing: asyncio.Lock = field(default_factory=asyncio.Lock)

    def prune_requests(self) -> None:
        if self.requests.prune(now_ms()):
            self.generation += 1


@dataclass
class Arrival:
    """A request's scope or environ has this from its first sight on, and so have the copies that frameworks make."""

    mark: str | None
    # Most frameworks turn an error into a 500 before the middleware can catch it, so `once` also leaves it here.
    refusal: RequestError | None = None


class Entries(Generic[T]):
    def __init__(self) -> None:
        self._entries: dict[str, Entry[T]] = {}
        # A thread that holds this lock takes no other, and runs no code of the application.
        self._lock = threading.Lock()

    def find(self, key: str) -> Entry[T] | None:
        return self._entries.get(key)

    def install(self, key: str, entry: Entry[T]) -> None:
        with self._lock:
            self._entries[key] = entry

    def evict(self, key: str, entry: Entry[T]) -> None:
        with self._lock:
            if self._entries.get(key) is entry:
                del self._entries[key]

    def entry_of(self, call: Call) -> Entry[T]:
        """Raises an error if the key's mark has changed since the request's arrival.

        So a handler that runs on after the key was forgotten cannot change the state that a later PUT has brought.
        """
        key = call.key()
        with self._lock:
            entry = self._entries.get(key) or Entry()
            if call.fields.setdefault(ARRIVAL_FIELD, Arrival(entry.mark)).mark != entry.mark:
                raise LookupError("the key has left or was loaded again since this request began: end its session")
            return self._entries.setdefault(key, entry)

    @contextmanager
    def locked(self, call: Call) -> Iterator[Entry[T]]:
        """Like `entry_of`, and holds the entry's lock."""
        while True:
            entry = self.entry_of(call)
            with entry.lock:
                # The key may have left while this thread waited.
                if self.find(call.key()) is entry:
                    yield entry
                    return


def arrival_of(call: Call) -> Arrival:
    """The call must have been given to `entry_of`."""
    arrival: Arrival = call.fields[ARRIVAL_FIELD]
    return arrival


def now_ms() -> int:
    return time.time_ns() // 1_000_000
