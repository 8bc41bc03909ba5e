"""Servers that the test plays itself, on loopback."""

import json
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Empty, Queue
from typing import TypeVar

Server = TypeVar("Server", bound=ThreadingHTTPServer)


class Mock(ThreadingHTTPServer):
    def __init__(self, port: int, full: bytes) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.connections = 0
        self.watches: list[Queue[bytes]] = []
        # Each watch begins with this event.
        self.full = full

    def verify_request(self, *_: object) -> bool:
        self.connections += 1
        return True

    def send(self, event: bytes) -> None:
        for events in list(self.watches):
            events.put(event)


class Handler(BaseHTTPRequestHandler):
    """Serves the watch with the events that the test sends, and accepts load reports."""

    server: Mock

    def do_GET(self) -> None:
        self.send_response_only(200)
        self.end_headers()
        if "/watch" not in self.path:
            return
        events: Queue[bytes] = Queue()
        self.server.watches.append(events)
        with suppress(OSError):
            self.wfile.write(self.server.full)
            while True:
                try:
                    self.wfile.write(events.get(timeout=1))
                except Empty:
                    self.wfile.write(b":\n\n")
        self.server.watches.remove(events)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response_only(202)
        self.end_headers()


class Breaker(ThreadingHTTPServer):
    """Responds to GET on a connection that stays open. After any other request it closes the connection."""

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), BreakingHandler)
        self.writes: list[str] = []


class BreakingHandler(BaseHTTPRequestHandler):
    server: Breaker
    protocol_version = "HTTP/1.1"

    def handle(self) -> None:
        # HAProxy closes its connections by a reset.
        with suppress(ConnectionResetError):
            super().handle()

    def do_GET(self) -> None:
        self.send_response_only(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def do_PUT(self) -> None:
        self.server.writes.append(self.command)
        self.close_connection = True

    do_DELETE = do_PUT


def event(name: str, data: object) -> bytes:
    return f"event: {name}\ndata: {json.dumps(data)}\n\n".encode()


@contextmanager
def serving(server: Server) -> Iterator[Server]:
    with server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield server
        finally:
            server.shutdown()


def mock(port: int = 0, full: bytes = b"") -> AbstractContextManager[Mock]:
    return serving(Mock(port, full))
