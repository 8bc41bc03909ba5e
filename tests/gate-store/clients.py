"""Clients for requests, WebSockets and streams."""

import select
import socket
from collections.abc import Mapping
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple

# Only a test that fails reaches this limit. It is above the 61 s without an owner that follow a restore.
TIMEOUT_SECONDS = 120


class Response(NamedTuple):
    status: int
    text: str
    # The names are in lower case.
    headers: Mapping[str, str] = {}

    @property
    def is_store_error(self) -> bool:
        return "mandoline-store-error" in self.headers


def ask(port: int, method: str, path: str, headers: Mapping[str, str] | None = None) -> Response:
    """The status is 0 if there is no whole response."""
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(method, path, headers=headers or {})
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
            return Response(response.status, text, {name.lower(): value for name, value in response.getheaders()})
    except (ConnectionError, HTTPException) as error:
        return Response(0, repr(error))


class Stream:
    """A request whose response is read as raw bytes, so that a test sees each byte as soon as it has passed."""

    def __init__(self, port: int, method: str, path: str, *headers: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.sendall("\r\n".join([f"{method} {path} HTTP/1.1", "host: localhost", *headers, "", ""]).encode())
        self.unread = b""

    def read_head(self, status: int) -> None:
        head = self.read_through("\r\n\r\n")
        assert head and head.startswith(f"HTTP/1.1 {status} ".encode()), head
        self.head = head

    def read_through(self, text: str) -> bytes | None:
        """Returns all bytes up to the end of `text`, or None if the connection ends before."""
        with suppress(ConnectionError):
            while text.encode() not in self.unread and (more := self.socket.recv(65_536)):
                self.unread += more
        before, found, self.unread = self.unread.partition(text.encode())
        return before + found if found else None

    def has_output(self) -> bool:
        return bool(self.unread or select.select([self.socket], [], [], 0)[0])

    def close(self) -> None:
        self.socket.close()


class EventStream(Stream):
    def __init__(self, port: int, key: str) -> None:
        # With keep-alive, the connection would outlast its stream.
        super().__init__(port, "GET", f"/{key}/events", "accept: text/event-stream", "connection: close")
        self.read_head(200)


class WebSocket(Stream):
    def __init__(self, port: int, key: str) -> None:
        upgrade = ["connection: upgrade", "upgrade: websocket", "sec-websocket-version: 13"]
        super().__init__(port, "GET", f"/{key}", *upgrade, "sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==")
        self.read_head(101)

    def send(self, text: str) -> None:
        """Sends a text of under 126 bytes. Its mask is zero, which leaves the bytes as they are."""
        self.socket.sendall(bytes([0x81, 0x80 | len(text), 0, 0, 0, 0]) + text.encode())
