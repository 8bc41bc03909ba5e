"""Servers that the test plays itself, on loopback."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Empty, Queue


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


def event(name: str, data: object) -> bytes:
    return f"event: {name}\ndata: {json.dumps(data)}\n\n".encode()


@contextmanager
def mock(port: int = 0, full: bytes = b"") -> Iterator[Mock]:
    with Mock(port, full) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield server
        finally:
            server.shutdown()
