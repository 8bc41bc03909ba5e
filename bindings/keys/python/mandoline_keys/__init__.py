"""Keeps one value for each key, and answers the calls of a gate with `--hook /_keys` and `--carry` or `--store`.

Copy this file as it is. It works with any ASGI framework, such as FastAPI, Starlette or Django, and
needs a gate of Mandoline 0.1.1 or later.
"""

import asyncio
import json
import logging
import re
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar
from urllib.parse import parse_qs, quote, unquote

# The most that a gate carries for one key.
BODY_MAX_BYTES = 16 * 1024 * 1024
MARK_IN_SCOPE = "mandoline.mark"
# No PUT has this mark, so the gate rejects even a read from an entry that it has not loaded.
WRONG_MARK = b"none"
RESPONSE_HEADS = "http.response.start", "websocket.accept", "websocket.http.response.start"

T = TypeVar("T")
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]
Reply = tuple[int, bytes, dict[bytes, bytes]]

log = logging.getLogger(__name__)


class Request(Protocol):
    """A request or a WebSocket of your framework."""

    @property
    def headers(self) -> Mapping[str, str]: ...

    @property
    def scope(self) -> Message: ...


def key_of(request: Request) -> str:
    """Returns a request's key as the gate spells it. State under any other text would not move."""
    key = request.headers.get("mandoline-gate-key")
    if key is None:
        raise LookupError("no header mandoline-gate-key: call through a gate, with a key of up to 1,024 bytes")
    return unquote(key)


@dataclass
class _Entry(Generic[T]):
    """What the server knows about a key. Each PUT makes a new entry."""

    # The gate sends a mark with each PUT, and accepts only state and responses that come back with it. An entry that
    # a request has made has no mark, so its fresh value cannot replace the real state. A gate of 0.1.1 with `--carry`
    # sends no marks at all, so such an entry still serves requests.
    mark: bytes | None = None
    value: T | None = None
    # Counts the calls of `set`, because a new value may repeat the version of the old one.
    generation: int = 0
    # The last GET has seen the key busy, so the gate's copy may lack the work's result.
    was_busy: bool = False
    # A call of `alarm` may outlast the gate's wait, and then a retry must not start another.
    ringing: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass
class _AlarmRequest:
    headers: Mapping[str, str]
    scope: Message


@dataclass(kw_only=True)
class Keys(Generic[T]):
    """`get`, `set` and `remove` raise LookupError if the key was forgotten after a request began."""

    # The number of the format that `pack` writes, from 1. Raise it when older versions could not read the bytes.
    format: int
    # The other formats that `unpack` reads. Bytes that were not written by this file have format 0.
    also_reads: Collection[int] = ()
    pack: Callable[[T], bytes]
    # Gets the bytes and their format. Raise an error if you cannot read them, so that the key stays at its old
    # server. Start no tasks here, because the key may never arrive.
    unpack: Callable[[bytes, int], T]
    # Return True while work goes on without a request. The key does not move until then.
    is_busy: Callable[[T], bool] = lambda _: False
    # Return something short that changes after each change of the value, such as a counter. A gate with a store asks
    # for the value after each output, and `pack` is skipped if the version is the same.
    version: Callable[[T], str | int] | None = None
    # Returns when to call `alarm` for the value, as `time.time()` counts. The time must follow from what `pack`
    # writes, because it is saved and moves with those bytes.
    alarm_at: Callable[[T], float | None] | None = None
    # Handles that time, also after a move or a crash. Change the value in one step, so that it names another time or
    # none, or give the request to `set` or `remove`. After an `await`, check the time again, because another request
    # may have changed it. An alarm that raises or keeps its time is retried.
    alarm: Callable[[T, Request], Awaitable[None]] | None = None
    _entries: dict[str, _Entry[T]] = field(default_factory=dict, init=False)

    def get(self, request: Request) -> T | None:
        """Makes no value for an absent key, so the gate can evict keys that do not exist."""
        return self._entry_of(request.scope, key_of(request)).value

    def set(self, request: Request, value: T) -> None:
        entry = self._entry_of(request.scope, key_of(request))
        entry.value = value
        entry.generation += 1

    def remove(self, request: Request) -> None:
        self._entry_of(request.scope, key_of(request)).value = None

    def middleware(self, app: App) -> App:
        """Answers the gate in front of `app`, so that its logins and limits on bodies do not apply.

        It also gives each response of `app` its key's mark. So make it the outermost middleware, because the gate
        rejects a response to a write that lacks the mark, even a redirect.
        """

        async def serve(scope: Message, receive: Receive, send: Send) -> None:
            if scope["type"] != "http" or scope["path"] not in ("/_keys", "/_keys/alarm"):
                if key := dict(scope.get("headers", ())).get(b"mandoline-gate-key"):
                    send = _with_mark(send, self._entry_of(scope, unquote(key)).mark or WRONG_MARK)
                return await app(scope, receive, send)
            status, body, headers = await self._answer(scope, receive)
            await send({"type": "http.response.start", "status": status, "headers": list(headers.items())})
            await send({"type": "http.response.body", "body": body})

        return serve

    def _entry_of(self, scope: Message, key: str) -> _Entry[T]:
        """Raises an error if the key's mark has changed since the request's arrival.

        So a handler that runs on after the key was forgotten cannot change the state that a later PUT has brought.
        """
        entry = self._entries.get(key, _Entry())
        if scope.setdefault(MARK_IN_SCOPE, entry.mark) != entry.mark:
            raise LookupError("the key has left or was loaded again since this request began: end its session")
        return self._entries.setdefault(key, entry)

    async def _answer(self, scope: Message, receive: Receive) -> Reply:
        headers = dict(scope["headers"])
        # Only the gate can send this header.
        if headers.get(b"mandoline-hook") != b"1":
            return 403, b"", {}
        key = parse_qs(scope["query_string"].decode()).get("key", [""])[0]
        if scope["method"] == "GET":
            return self._export(self._entries.get(key, _Entry()), headers.get(b"if-none-match"))
        if scope["path"] == "/_keys/alarm":
            return await self._ring(key)
        body = await _read_body(receive)
        if body is None:
            return 413, b"", {}
        if scope["method"] == "PUT":
            mark = headers.get(b"mandoline-mark")
            status = self._import(key, body, mark)
            return status, b"", self._headers(self._entries[key]) if status == 204 else {}
        call = json.loads(body)
        busy = [key for key in call["keys"] if not self._unload(key, call["reason"])]
        return (409, json.dumps({"busy": busy}).encode(), {}) if busy else (204, b"", {})

    def _headers(self, entry: _Entry[T]) -> dict[bytes, bytes]:
        headers = {b"mandoline-mark": entry.mark} if entry.mark else {}
        # A server with alarms has to send this header for each key.
        if self.alarm_at:
            seconds = None if entry.value is None else self.alarm_at(entry.value)
            headers[b"mandoline-alarm"] = b"none" if seconds is None else b"%.3f" % (seconds * 1000)
        return headers

    async def _ring(self, key: str) -> Reply:
        entry = self._entries.get(key, _Entry())
        request = _AlarmRequest({"mandoline-gate-key": quote(key, safe="")}, {MARK_IN_SCOPE: entry.mark})
        async with entry.ringing:
            if self.alarm_at and self.alarm and entry.value is not None and self._entries.get(key) is entry:
                # A request may have changed the time since the gate has asked for it.
                seconds = self.alarm_at(entry.value)
                if seconds is not None and seconds <= time.time():
                    await self.alarm(entry.value, request)
        return 204, b"", {b"mandoline-mark": entry.mark or WRONG_MARK}

    def _export(self, entry: _Entry[T], known_tag: bytes | None) -> Reply:
        headers = self._headers(entry)
        generation, value = entry.generation, entry.value
        is_busy = value is not None and self.is_busy(value)
        if is_busy and not entry.mark:
            return 409, b"", headers
        entry.was_busy = is_busy
        if value is None:
            return 204, b"", headers
        if is_busy:
            # The gate may save a busy key, but does not move it or close its sockets.
            headers[b"mandoline-busy"] = b"1"
        if entry.mark and self.version:
            headers[b"etag"] = f'"{generation}-{quote(str(self.version(value)))}"'.encode()
            if headers[b"etag"] == known_tag:
                return 304, b"", headers
        return 200, b"format %d\n" % self.format + self.pack(value), headers

    def _import(self, key: str, body: bytes, mark: bytes | None) -> int:
        if mark and not body:
            self._entries[key] = _Entry(mark)
            return 204
        first_line = re.match(rb"format (\d{1,9})\n", body)
        number, packed = (int(first_line[1]), body[first_line.end() :]) if first_line else (0, body)
        if number != self.format and number not in self.also_reads:
            log.error("a key is refused, because this version cannot read format %d", number)
            return 422
        self._entries[key] = _Entry(mark, self.unpack(packed, number))
        return 204

    def _unload(self, key: str, reason: str) -> bool:
        """Returns False if the key is busy, and stays."""
        entry = self._entries.get(key, _Entry())
        # A key that is lost may belong to another server, so it cannot stay.
        if reason != "lost":
            if entry.value is not None and self.is_busy(entry.value):
                return False
            if entry.was_busy:
                # One refusal lets the gate fetch the work's result. More would keep the key for ever if no GET comes.
                entry.was_busy = False
                return False
        self._entries.pop(key, None)
        return True


def _with_mark(send: Send, mark: bytes) -> Send:
    async def send_marked(message: Message) -> None:
        if message["type"] in RESPONSE_HEADS:
            message = {**message, "headers": [*(message.get("headers") or ()), (b"mandoline-mark", mark)]}
        await send(message)

    return send_marked


async def _read_body(receive: Receive) -> bytes | None:
    """Returns None for a body above the limit."""
    body = bytearray()
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ConnectionError("the gate has left before the end of the body")
        body += message.get("body", b"")
        if len(body) > BODY_MAX_BYTES:
            return None
        if not message.get("more_body"):
            return bytes(body)
