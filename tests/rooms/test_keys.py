"""The file keys.py of examples/chat, for the calls that the chat itself does not cause."""

import asyncio
import json
import unittest
from dataclasses import dataclass, replace
from urllib.parse import quote

from keys import BODY_MAX_BYTES, Keys, Message, Receive, Send

NOTES = Keys[str](format=2, pack=str.encode, unpack=lambda packed, _: packed.decode())


@dataclass
class Request:
    headers: dict[str, str]


def request_for(key: str) -> Request:
    return Request({"mandoline-gate-key": quote(key, safe="")})


def call(keys: Keys[str], method: str, key: str, body: bytes = b"", marker: bytes = b"1") -> str:
    """Returns the status and the body of the response to a gate's call, whose body comes in two parts."""
    parts: list[Message] = [
        {"type": "http.request", "body": body[:3], "more_body": True},
        {"type": "http.request", "body": body[3:]},
    ]
    sent: list[Message] = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        raise AssertionError("the call has reached the application")

    async def receive() -> Message:
        return parts.pop(0)

    async def send(message: Message) -> None:
        sent.append(message)

    async def run() -> None:
        scope: Message = {"type": "http", "method": method, "path": "/_keys", "headers": [(b"mandoline-hook", marker)]}
        scope["query_string"] = f"key={quote(key, safe='')}".encode()
        await keys.middleware(app)(scope, receive, send)

    asyncio.run(run())
    return f"{sent[0]['status']} {sent[1]['body'].decode()}".strip()


def unload(keys: Keys[str], reason: str, *names: str) -> str:
    return call(keys, "POST", "", json.dumps({"reason": reason, "keys": names}).encode())


class KeysTest(unittest.TestCase):
    def test_requests_and_the_gate_agree_on_the_spelling_of_a_key(self) -> None:
        for key in "a b+?&é", "u0%40example.org":
            keys = replace(NOTES)
            keys.set(request_for(key), "old")
            self.assertEqual(call(keys, "GET", key), "200 format 2\nold")
            self.assertEqual(call(keys, "PUT", key, b"format 2\nnew"), "204")
            self.assertEqual(keys.get(request_for(key)), "new")
            self.assertEqual([unload(keys, "moved", key), call(keys, "GET", key)], ["204", "204"])
        self.assertRaisesRegex(LookupError, "call through a gate", NOTES.get, Request({}))

    def test_a_call_without_the_marker_reaches_no_handler(self) -> None:
        keys = replace(NOTES)
        keys.set(request_for("a"), "secret")
        for method, body in ("GET", b""), ("PUT", b"format 2\n"), ("POST", b'{"reason": "lost", "keys": ["a"]}'):
            self.assertEqual(call(keys, method, "a", body, marker=b"0"), "403")
        self.assertEqual(keys.get(request_for("a")), "secret")

    def test_a_key_is_taken_only_in_a_known_format_and_within_the_limit(self) -> None:
        keys = replace(NOTES, also_reads=[0], unpack=lambda packed, number: f"{number} {len(packed)}")
        self.assertEqual(call(keys, "PUT", "a", b"x" * BODY_MAX_BYTES), "204")
        self.assertEqual(call(keys, "PUT", "a", b"x" * (BODY_MAX_BYTES + 1)), "413")
        with self.assertLogs():
            self.assertEqual(call(keys, "PUT", "a", b"format 3\nx"), "422")
        self.assertEqual(keys.get(request_for("a")), f"0 {BODY_MAX_BYTES}")

    def test_a_busy_value_stays_unless_it_is_lost(self) -> None:
        keys = replace(NOTES, is_busy=lambda note: note == "busy")
        for key in "busy", "quiet":
            keys.set(request_for(key), key)
        self.assertEqual(unload(keys, "moved", "busy", "quiet", "unknown"), '409 {"busy": ["busy"]}')
        self.assertEqual([call(keys, "GET", "busy"), call(keys, "GET", "quiet")], ["409", "204"])
        self.assertEqual([unload(keys, "lost", "busy"), call(keys, "GET", "busy")], ["204", "204"])


if __name__ == "__main__":
    unittest.main()
