"""Plays the gate, and the callers behind it, for one key of a server."""

import base64
import json
import socket
import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPMessage
from typing import Any
from urllib.parse import quote

# Only a failure waits this long.
TIMEOUT_SECONDS = 30
MARKER = {"mandoline-hook": "1"}


@dataclass
class Response:
    status: int
    headers: HTTPMessage
    body: bytes

    def __str__(self) -> str:
        """Returns a line such as `200 m1 (busy) BODY`. Frameworks differ in their pages for errors, so it has none."""
        busy = "(busy)" if self.headers["mandoline-busy"] == "1" else ""
        body = self.body.decode() if self.status in (200, 409) else ""
        return " ".join(filter(None, [str(self.status), *self.headers.get_all("mandoline-mark", []), busy, body]))

    def version(self) -> int | None:
        values = self.headers.get_all("mandoline-version", [])
        assert len(values) <= 1 and all(value.isdecimal() for value in values), values
        return int(values[0]) if values else None

    def state(self) -> bytes | None:
        value = self.headers["mandoline-state"]
        return None if value is None else base64.b64decode(value, validate=True)

    def alarm(self) -> float | str | None:
        value = self.headers["mandoline-alarm"]
        return value if value in (None, "none", "unknown") else float(value)


@dataclass
class Gate:
    port: int
    has_sockets: bool
    key: str = field(default_factory=lambda: uuid.uuid4().hex)

    def other_key(self, prefix: str = "") -> "Gate":
        return Gate(self.port, self.has_sockets, prefix + uuid.uuid4().hex)

    def put(self, state: bytes = b"", mark: str = "m1", inline: str = "") -> Response:
        headers = {"mandoline-mark": mark, "mandoline-inline": inline}
        return self.hook("PUT", "/_keys", state, MARKER | {name: value for name, value in headers.items() if value})

    def get(self, unless: str = "") -> Response:
        return self.hook("GET", "/_keys", b"", MARKER | ({"if-none-match": unless} if unless else {}))

    def unload(self, reason: str, *other_keys: str) -> Response:
        body = json.dumps({"reason": reason, "keys": [self.key, *other_keys]}).encode()
        return self.send("POST", "/_keys", body, MARKER)

    def ring(self) -> Response:
        return self.hook("POST", "/_keys/alarm", b"", MARKER)

    def hook(self, method: str, path: str, body: bytes, headers: Mapping[str, str]) -> Response:
        return self.send(method, f"{path}?key={quote(self.key, safe='')}", body, headers)

    def ask(self, target: str, body: str = "", headers: Mapping[str, str] = {}, method: str = "POST") -> Response:
        """Sends a caller's request."""
        return self.send(method, target, body.encode(), {"mandoline-gate-key": quote(self.key, safe=""), **headers})

    def send(self, method: str, target: str, body: bytes | Iterator[bytes], headers: Mapping[str, str]) -> Response:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, target, body or None, dict(headers))
            response = connection.getresponse()
            return Response(response.status, response.headers, response.read())


class Hold:
    """A handler that gets `port` connects to it, and goes on only after the `with` block."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(TIMEOUT_SECONDS)
        self.port = str(self._listener.getsockname()[1])

    @contextmanager
    def during(self, send: Callable[[], Response]) -> Iterator[Future[Response]]:
        """A second handler would find the port closed, and fail."""
        with ThreadPoolExecutor() as threads, self._listener:
            response = threads.submit(send)
            with self._listener.accept()[0]:
                self._listener.close()
                yield response


def expect(actual: Any, expected: Any) -> None:
    """A response is compared by its line."""
    shown = str(actual) if isinstance(actual, Response) else actual
    assert shown == expected, f"expected {expected!r:.400}, but got {shown!r:.400}"
