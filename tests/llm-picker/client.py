"""The client of a gateway."""

import json
import secrets
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from email.message import Message
from http.client import HTTPConnection, HTTPResponse
from typing import Any, NamedTuple

from harness import Waiter
from servers import DEADLINE, EVENTS, RECEIVED, RESUME, Received

DESTINATION = "x-gateway-destination-endpoint"
CHAT_PATH = "/v1/chat/completions"
Headers = dict[str, str]
WAITER = Waiter(DEADLINE, poll_seconds=0.02)
until = WAITER.until


def chat(text: str = "hello") -> bytes:
    return json.dumps({"model": "m", "messages": [{"role": "user", "content": text}]}, ensure_ascii=False).encode()


def session(name: object) -> Headers:
    return {"x-session-id": f"session-{name}"}


class Answer(NamedTuple):
    status: int
    headers: Message
    body: bytes
    test: str

    @property
    def received(self) -> Received:
        """What the model server got. Envoy routes by the metadata, so this also compares that with the header."""
        assert self.test in RECEIVED, f"no server got the request: {self.status} {self.body[:300]!r}"
        received = RECEIVED[self.test]
        named = [value.split(",")[0] for value in received.headers.get_all(DESTINATION, [])]
        assert named == [received.server], f"{received.server} got a request for {named}"
        return received

    @property
    def server(self) -> str:
        assert self.status == 200, f"{self.status} {self.body[:300]!r}"
        return self.received.server

    def refusal(self, status: int, reason: str) -> Any:
        """Checks that the picker refused the request, and returns the JSON of the error."""
        assert (self.status, self.headers["mandoline-refusal"]) == (status, reason), (self.status, self.body[:300])
        assert self.headers["content-type"] == "application/json" and self.test not in RECEIVED
        return json.loads(self.body)


class Gateway(NamedTuple):
    port: int

    def connect(self) -> HTTPConnection:
        return HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE)

    def ask(self, headers: Headers | None = None, body: bytes | None = chat(), path: str = CHAT_PATH) -> Answer:
        """Sends a POST, or a GET if there is no body."""
        test = secrets.token_hex(8)
        with closing(self.connect()) as connection:
            connection.request("GET" if body is None else "POST", path, body, {"x-test": test, **(headers or {})})
            return read(connection.getresponse(), test)

    def ask_in_pieces(
        self, pieces: list[bytes], after_piece: Callable[[int], None] = lambda _: None, trailer: bytes = b""
    ) -> Answer:
        """Sends a body in chunks. `after_piece` gets the number of bytes so far."""
        test, sent = secrets.token_hex(8), 0
        with closing(self.connect()) as connection:
            connection.request("POST", CHAT_PATH, None, {"x-test": test, "transfer-encoding": "chunked"})
            for piece in pieces:
                connection.send(b"%x\r\n%s\r\n" % (len(piece), piece))
                sent += len(piece)
                after_piece(sent)
            connection.send(b"0\r\n%s\r\n" % trailer)
            return read(connection.getresponse(), test)

    @contextmanager
    def paused(self, headers: Headers, body: bytes = chat(), path: str = "/paused") -> Iterator[str]:
        """Yields the server of an answer that has begun. Then checks that the answer ends normally.

        With the path /queued, the server pauses before its first token.
        """
        test = secrets.token_hex(8)
        resume, first = RESUME[test], EVENTS[0] if path == "/paused" else b""
        with closing(self.connect()) as connection:
            connection.request("POST", path, body, {"x-test": test, **headers})
            response = connection.getresponse()
            try:
                assert response.status == 200 and (not first or response.read(len(first)) == first)
                yield RECEIVED[test].server
            finally:
                resume.set()
            assert first + response.read() == b"".join(EVENTS)

    def owners(self, count: int = 60) -> list[str]:
        """Returns the server of each of some sessions."""
        return [self.ask(session(number)).server for number in range(count)]


def read(response: HTTPResponse, test: str) -> Answer:
    return Answer(response.status, response.headers, response.read(), test)
