"""Answers the gate's calls, without any I/O: GET and PUT of a key's state, POST to evict keys, and alarms."""

import json
import logging
import re
from base64 import b64encode
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Generic, NamedTuple
from urllib.parse import parse_qs, quote

from ._call import KEY_HEADER, Call
from ._entries import ARRIVAL_FIELD, WRONG_MARK, Arrival, Entries, Entry, now_ms
from ._lifecycle import Lifecycle, T
from ._request_log import RequestError, to_json
from ._state import UnknownFormatError, pack_state, unpack_state
from ._versions import ALARM_HEADER, STATE_HEADER, Versions

# The most that a gate carries for one key.
BODY_MAX_BYTES = 16 * 1024 * 1024
HOOK_PATH = "/_keys"
ALARM_PATH = "/_keys/alarm"
MARK_HEADER = "mandoline-mark"
INLINE_HEADER = "mandoline-inline"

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
            return self._import(key, b"".join(body.chunks), call.header(MARK_HEADER), call.header(INLINE_HEADER))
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

    def describe(self, key: str, entry: Entry[T], *, may_wait: bool) -> dict[str, str]:
        """Returns the headers for a response that is complete. Without any, the gate sends a GET."""
        versions = entry.versions
        if not versions or not entry.lock.acquire(blocking=may_wait):
            return {}
        try:
            if self._entries.find(key) is not entry or versions.was_busy or self._is_busy(entry):
                return {}
            return self._describe_state(entry, versions)
        except Exception:  # noqa: BLE001 - The gate's GET meets the same error, and logs it.
            return {}
        finally:
            entry.lock.release()

    def _describe_state(self, entry: Entry[T], versions: Versions) -> dict[str, str]:
        tag = self._tag(entry)
        if tag is not None:
            versions.observe(tag)
            if versions.is_sent or versions.is_large:
                return versions.header()
        elif versions.is_large:
            return {}

        state = pack_state(self._lifecycle, entry.requests, entry.value)
        alarm = self._alarm_text(entry)
        versions.observe_packed(tag, state, alarm)
        if versions.is_large:
            return {} if tag is None else versions.header()
        if versions.is_sent or not state:
            return versions.header()
        versions.is_sent = True
        return versions.header() | {STATE_HEADER: b64encode(state).decode()} | ({ALARM_HEADER: alarm} if alarm else {})

    def _export(self, entry: Entry[T], known_tag: str | None) -> Reply:
        headers = self._headers(entry)
        is_busy = self._is_busy(entry)
        if is_busy and not entry.mark:
            return Reply(409, headers)
        entry.was_busy = is_busy
        if is_busy:
            # The gate may save a busy key, but does not move it or close its sockets.
            headers["mandoline-busy"] = "1"

        versions = entry.versions
        tag = self._tag(entry) if entry.mark else None
        if tag is not None and entry.value is not None:
            # Responses carry states between two GETs, so a tag that comes back must not look unchanged. A number never
            # does.
            if versions:
                versions.observe(tag)
            headers["etag"] = f'"{versions.number if versions else quote(tag)}"'
        is_known = known_tag is not None and known_tag == headers.get("etag")
        state = b"" if is_known else pack_state(self._lifecycle, entry.requests, entry.value)
        if versions:
            if not is_known:
                versions.observe_packed(tag, state, headers.get(ALARM_HEADER))
            versions.is_sent, versions.was_busy = True, is_busy
            headers |= versions.header()
        return Reply(304, headers) if is_known else Reply(200 if state else 204, headers, state)

    def _import(self, key: str, state: bytes, mark: str | None, inline_max_bytes: str | None) -> Reply:
        try:
            entry = Entry[T](mark) if mark and not state else Entry(mark, *unpack_state(self._lifecycle, state))
        except UnknownFormatError as error:
            log.error("a key is refused, because this version cannot read %s", error)
            return Reply(422, {})
        entry.is_imported = entry.value is not None
        # This calls `alarm_at`, whose error must leave the old entry in place.
        headers = self._headers(entry)
        if mark and inline_max_bytes and re.fullmatch("[0-9]{1,9}", inline_max_bytes):
            entry.versions = Versions(int(inline_max_bytes))
            entry.versions.observe_packed(self._tag(entry), state, headers.get(ALARM_HEADER))
            headers |= entry.versions.header()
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
        if alarm := self._alarm_text(entry):
            headers[ALARM_HEADER] = alarm
        return headers

    def _tag(self, entry: Entry[T]) -> str | None:
        """Returns a text that changes with each change of the state, or None for a value without a `version`."""
        if entry.value is None:
            return f"ids {entry.generation}" if entry.requests else "no state"
        return f"{entry.generation}-{self._lifecycle.version(entry.value)}" if self._lifecycle.version else None

    def _alarm_text(self, entry: Entry[T]) -> str | None:
        """Returns None if the server has no alarms. One with alarms has to send this header for each key."""
        if not self._lifecycle.alarm_at and not self._lifecycle.remember_requests:
            return None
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
