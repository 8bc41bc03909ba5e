"""Keeps one value for each key, and answers the calls of a gate with `--hook /_keys --carry`.

Copy this file as it is. It works with any ASGI framework, such as FastAPI, Starlette or Django, and
needs a gate of Mandoline 0.1.1.
"""

import json
import logging
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar
from urllib.parse import parse_qs, unquote

# The most that a gate carries for one key.
BODY_MAX_BYTES = 16 * 1024 * 1024

T = TypeVar("T")
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]

log = logging.getLogger(__name__)


class Request(Protocol):
    """A request or a WebSocket of your framework."""

    @property
    def headers(self) -> Mapping[str, str]: ...


def key_of(request: Request) -> str:
    """Returns a request's key as the gate spells it. State under any other text would not move."""
    key = request.headers.get("mandoline-gate-key")
    if key is None:
        raise LookupError("no header mandoline-gate-key: call through a gate of 0.1.1, with a key of up to 1,024 bytes")
    return unquote(key)


@dataclass(kw_only=True)
class Keys(Generic[T]):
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
    _values: dict[str, T] = field(default_factory=dict, init=False)

    def get(self, request: Request) -> T | None:
        """Stores nothing for an absent key, so requests for keys that do not exist take no room."""
        return self._values.get(key_of(request))

    def set(self, request: Request, value: T) -> None:
        self._values[key_of(request)] = value

    def remove(self, request: Request) -> None:
        self._values.pop(key_of(request), None)

    def middleware(self, app: App) -> App:
        """Answers the gate in front of `app`, so that its logins and limits on bodies do not apply."""

        async def serve(scope: Message, receive: Receive, send: Send) -> None:
            if scope["type"] != "http" or scope["path"] != "/_keys":
                return await app(scope, receive, send)
            status, body = await self._answer(scope, receive)
            await send({"type": "http.response.start", "status": status, "headers": []})
            await send({"type": "http.response.body", "body": body})

        return serve

    async def _answer(self, scope: Message, receive: Receive) -> tuple[int, bytes]:
        # Only the gate can send this header.
        if dict(scope["headers"]).get(b"mandoline-hook") != b"1":
            return 403, b""
        key = parse_qs(scope["query_string"].decode()).get("key", [""])[0]
        if scope["method"] == "GET":
            return self._export(key)
        body = await _read_body(receive)
        if body is None:
            return 413, b""
        if scope["method"] == "PUT":
            return self._import(key, body), b""
        call = json.loads(body)
        return self._unload(call["keys"], call["reason"])

    def _export(self, key: str) -> tuple[int, bytes]:
        if key not in self._values:
            return 204, b""
        if self.is_busy(self._values[key]):
            return 409, b""
        return 200, b"format %d\n" % self.format + self.pack(self._values[key])

    def _import(self, key: str, body: bytes) -> int:
        first_line = re.match(rb"format (\d{1,9})\n", body)
        number, packed = (int(first_line[1]), body[first_line.end() :]) if first_line else (0, body)
        if number != self.format and number not in self.also_reads:
            log.error("a key stays at its old server, because this version cannot read format %d", number)
            return 422
        self._values[key] = self.unpack(packed, number)
        return 204

    def _unload(self, keys: list[str], reason: str) -> tuple[int, bytes]:
        busy = []
        for key in keys:
            # A key that is lost may belong to another server, so it cannot stay.
            if reason != "lost" and key in self._values and self.is_busy(self._values[key]):
                busy.append(key)
            else:
                self._values.pop(key, None)
        return (409, json.dumps({"busy": busy}).encode()) if busy else (204, b"")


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
