"""Answers the gate's calls, without any I/O: GET and PUT of a key's state, POST to evict keys, and alarms."""

import json
import logging
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Generic, NamedTuple
from urllib.parse import parse_qs, quote

from ._call import KEY_HEADER, Call
from ._entries import ARRIVAL_FIELD, WRONG_MARK, Arrival, Entries, Entry, now_ms
from ._lifecycle import Lifecycle, T
from ._request_log import RequestError, to_json
from ._state import UnknownFormatError, pack_state, unpack_state

# The most that a gate carries for one key.
BODY_MAX_BYTES = 16 * 1024 * 1024
HOOK_PATH = "/_keys"
ALARM_PATH = "/_keys/alarm"
MARK_HEADER = "mandoline-mark"

log = logging.getLogger(__package__)


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes = b""

    def head(self) -> list[tuple[str, str]]:
        length = [] if self.status in (204, 304) else [("content-length", str(len(self.body)))]
        return [*self.headers.items(), *length]


class Body:
    """Collects the body of a call. Feed it to the end even above the limit, so that the response reaches the gate."""

    def __init__(self) -> None:
        self.size = 0
        self.chunks: list[bytes] = []

    def feed(self, chunk: bytes) -> None:
        self.size += len(chunk)
        if self.size <= BODY_MAX_BYTES:
            self.chunks.append(chunk)


@dataclass
class Ring(Generic[T]):
    """The gate's call of an alarm. Threads and event loops wait in different ways, so the middleware does that."""

    key: str
    entry: Entry[T]
    reply: Reply


def is_for_hook(call: Call) -> bool:
    return call.path() in (HOOK_PATH, ALARM_PATH)


def is_from_gate(call: Call) -> bool:
    """Only the gate can send this header."""
    return call.header("mandoline-hook") == "1"


def forbidden() -> Reply:
    return Reply(403, {})


def failure(call: Call, error: Exception) -> Reply:
    """The log leaves out the query, because a key can be a secret."""
    log.error("%s %s has failed", call.method(), call.path(), exc_info=error)
    return Reply(500, {})


def refusal(error: RequestError) -> Reply:
    return Reply(error.status, {"content-type": "text/plain; charset=utf-8"}, f"{error}\n".encode())


class Hook(Generic[T]):
    def __init__(self, lifecycle: Lifecycle[T], entries: Entries[T]) -> None:
        self._lifecycle = lifecycle
        self._entries = entries

    def answer(self, call: Call, body: Body) -> Reply | Ring[T]:
        if body.size > BODY_MAX_BYTES:
            return Reply(413, {})
        key = parse_qs(call.query()).get("key", [""])[0]
        entry = self._entries.find(key) or Entry()
        if call.method() == "GET":
            with entry.lock:
                return self._export(entry, call.header("if-none-match"))
        if call.path() == ALARM_PATH:
            return Ring(key, entry, Reply(204, {MARK_HEADER: entry.mark or WRONG_MARK}))
        if call.method() == "PUT":
            return self._import(key, b"".join(body.chunks), call.header(MARK_HEADER))
        eviction = json.loads(b"".join(body.chunks))
        busy = [key for key in eviction["keys"] if not self._unload(key, eviction["reason"])]
        return Reply(409, {}, to_json({"busy": busy})) if busy else Reply(204, {})

    def start_alarm(self, ring: Ring[T]) -> Awaitable[None] | None:
        """Returns the work of an async `alarm`. Any other has ended by then."""
        entry = ring.entry
        with entry.lock:
            # A request may have changed the time since the gate has asked for it.
            time_ms = self._alarm_ms(entry)
            is_due = time_ms is not None and time_ms < now_ms() + 1
            if not is_due or self._entries.find(ring.key) is not entry:
                return None
            if entry.value is None or not self._lifecycle.alarm:
                entry.prune_requests()
                return None
            headers = [(KEY_HEADER.encode(), quote(ring.key, safe="").encode())]
            scope = {"method": "POST", "path": ALARM_PATH, "headers": headers, ARRIVAL_FIELD: Arrival(entry.mark)}
            work = self._lifecycle.alarm(entry.value, scope)
            return work if isinstance(work, Awaitable) else None

    def _export(self, entry: Entry[T], known_tag: str | None) -> Reply:
        headers = self._headers(entry)
        is_busy = self._is_busy(entry)
        if is_busy and not entry.mark:
            return Reply(409, headers)
        entry.was_busy = is_busy
        if is_busy:
            # The gate may save a busy key, but does not move it or close its sockets.
            headers["mandoline-busy"] = "1"
        if entry.mark and entry.value is not None and self._lifecycle.version:
            headers["etag"] = f'"{entry.generation}-{quote(str(self._lifecycle.version(entry.value)))}"'
            if headers["etag"] == known_tag:
                return Reply(304, headers)
        state = pack_state(self._lifecycle, entry.requests, entry.value)
        return Reply(200 if state else 204, headers, state)

    def _import(self, key: str, state: bytes, mark: str | None) -> Reply:
        try:
            entry = Entry[T](mark) if mark and not state else Entry(mark, *unpack_state(self._lifecycle, state))
        except UnknownFormatError as error:
            log.error("a key is refused, because this version cannot read %s", error)
            return Reply(422, {})
        entry.is_imported = entry.value is not None
        # This calls `alarm_at`, whose error must leave the old entry in place.
        headers = self._headers(entry)
        self._entries.install(key, entry)
        return Reply(204, headers)

    def _unload(self, key: str, reason: str) -> bool:
        """Returns False if the key is busy, and stays."""
        entry = self._entries.find(key) or Entry()
        if reason == "lost":
            # The key may belong to another server, so it cannot stay, and waits for no handler.
            self._entries.evict(key, entry)
            return True
        with entry.lock:
            if self._is_busy(entry):
                return False
            if entry.was_busy:
                # One refusal lets the gate fetch the work's result. More would keep the key for ever if no GET comes.
                entry.was_busy = False
                return False
            self._entries.evict(key, entry)
            return True

    def _headers(self, entry: Entry[T]) -> dict[str, str]:
        headers = {MARK_HEADER: entry.mark} if entry.mark else {}
        # A server with alarms has to send this header for each key.
        if self._lifecycle.alarm_at or self._lifecycle.remember_requests:
            headers["mandoline-alarm"] = self._alarm_header(entry)
        return headers

    def _alarm_header(self, entry: Entry[T]) -> str:
        # An imported value may name a time that only a version with `alarm_at` can read. The gate learns that this
        # is no such version from a key without a mark.
        if (entry.is_imported or not entry.mark) and not self._lifecycle.alarm_at:
            return "unknown"
        time_ms = self._alarm_ms(entry)
        return "none" if time_ms is None else f"{time_ms:.3f}"

    def _alarm_ms(self, entry: Entry[T]) -> float | None:
        if entry.value is None:
            # A key with only request ids may never get another request, so it needs an alarm to delete them.
            return entry.requests.last_forget_at_ms()
        seconds = self._lifecycle.alarm_at(entry.value) if self._lifecycle.alarm_at else None
        if not isinstance(seconds, int | float | None):
            raise TypeError(f"alarm_at has returned a {type(seconds).__name__}: return seconds since 1970, or None")
        return None if seconds is None else seconds * 1000

    def _is_busy(self, entry: Entry[T]) -> bool:
        return entry.value is not None and self._lifecycle.is_busy(entry.value)
