"""The file keys.py of examples/chat, for the calls that the chat itself does not cause."""

import asyncio
import json
import unittest
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from unittest.mock import AsyncMock, Mock
from urllib.parse import quote

from keys import BODY_MAX_BYTES, Keys, Message, Receive, Send

NOTES = Keys[str](format=2, pack=str.encode, unpack=lambda packed, _: packed.decode())


@dataclass
class Request:
    headers: dict[str, str]
    scope: Message = field(default_factory=dict)


def request_for(key: str) -> Request:
    return Request({"mandoline-gate-key": quote(key, safe="")})


def arrive(keys: Keys[str], key: str, kind: str) -> Request:
    """Returns a request that has passed the middleware, and whose handler has done nothing yet."""
    request = request_for(key)
    request.scope.update(type=kind, path="/", headers=[(b"mandoline-gate-key", key.encode())])

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        pass

    async def run() -> None:
        await keys.middleware(app)(request.scope, Mock(), Mock())

    asyncio.run(run())
    return request


def call(
    keys: Keys[str], method: str, key: str, body: bytes = b"", marker: bytes = b"1", mark: str = "", unless: str = ""
) -> str:
    """Returns the status, headers and body of the response to a gate's call, whose body comes in two parts.

    A path may follow the method.
    """
    method, _, path = method.partition(" ")
    headers = {b"mandoline-hook": marker, b"mandoline-mark": mark.encode(), b"if-none-match": unless.encode()}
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
        scope: Message = {"type": "http", "method": method, "path": path or "/_keys"}
        scope["headers"] = [(name, value) for name, value in headers.items() if value]
        scope["query_string"] = f"key={quote(key, safe='')}".encode()
        await keys.middleware(app)(scope, receive, send)

    asyncio.run(run())
    answered = dict(sent[0]["headers"])
    busy = b"(busy)" if answered.get(b"mandoline-busy") == b"1" else None
    shown = map(answered.get, [b"mandoline-mark", b"etag", b"mandoline-alarm"])
    words = b"%d" % sent[0]["status"], *shown, busy, sent[1]["body"]
    return b" ".join(filter(None, words)).decode()


def marks_of(keys: Keys[str], key: str, head: Message, meanwhile: Callable[[], object] = lambda: None) -> list[bytes]:
    """Returns the marks in the response to a request whose handler calls `meanwhile`, and then sends `head`."""
    sent: list[Message] = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await asyncio.to_thread(meanwhile)
        await send(head)

    async def send(message: Message) -> None:
        sent.append(message)

    async def run() -> None:
        headers = [(b"mandoline-gate-key", key.encode())] if key else []
        await keys.middleware(app)({"type": head["type"].split(".")[0], "path": "/", "headers": headers}, Mock(), send)

    asyncio.run(run())
    return [value for name, value in sent[0].get("headers", ()) if name == b"mandoline-mark"]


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

    def test_an_empty_put_with_a_mark_is_a_key_without_a_value(self) -> None:
        keys = replace(NOTES)
        self.assertEqual([call(keys, "GET", "a"), call(keys, "PUT", "a", mark="m1")], ["204", "204 m1"])
        self.assertEqual([keys.get(request_for("a")), call(keys, "GET", "a")], [None, "204 m1"])
        keys.set(request_for("a"), "new")
        self.assertEqual(call(keys, "GET", "a"), "200 m1 format 2\nnew")
        self.assertEqual([call(keys, "PUT", "a", mark="m2"), call(keys, "GET", "a")], ["204 m2", "204 m2"])
        # Without a mark, these are zero bytes of format 0.
        with self.assertLogs():
            self.assertEqual(call(keys, "PUT", "a"), "422")

    def test_a_removed_key_keeps_its_mark_but_a_forgotten_one_does_not(self) -> None:
        keys = replace(NOTES)
        call(keys, "PUT", "a", b"format 2\nsaved", mark="m1")
        keys.remove(request_for("a"))
        self.assertEqual(call(keys, "GET", "a"), "204 m1")
        self.assertEqual([unload(keys, "lost", "a"), call(keys, "GET", "a")], ["204", "204"])
        keys.set(request_for("a"), "fresh")
        self.assertEqual(call(keys, "GET", "a"), "200 format 2\nfresh")

    def test_a_key_with_a_mark_leaves_only_after_a_get_has_seen_the_result_of_its_work(self) -> None:
        keys = replace(NOTES, version=len, is_busy=lambda note: note == "busy")
        busy = '409 {"busy": ["a"]}'
        call(keys, "PUT", "a", b"format 2\nbusy", mark="m1")
        self.assertEqual(unload(keys, "moved", "a"), busy)
        self.assertEqual(call(keys, "GET", "a"), '200 m1 "0-4" (busy) format 2\nbusy')
        self.assertEqual(call(keys, "GET", "a", unless='"0-4"'), '304 m1 "0-4" (busy)')
        keys.set(request_for("a"), "done")
        self.assertEqual(unload(keys, "moved", "a"), busy)
        self.assertEqual(call(keys, "GET", "a"), '200 m1 "1-4" format 2\ndone')
        self.assertEqual([unload(keys, "moved", "a"), call(keys, "GET", "a")], ["204", "204"])
        call(keys, "PUT", "a", b"format 2\nbusy", mark="m2")
        call(keys, "GET", "a")
        self.assertEqual([unload(keys, "lost", "a"), call(keys, "GET", "a")], ["204", "204"])

    def test_a_key_whose_work_has_ended_is_refused_only_once_even_if_no_get_comes(self) -> None:
        keys = replace(NOTES, is_busy=lambda note: note == "busy")
        busy = '409 {"busy": ["a"]}'
        call(keys, "PUT", "a", b"format 2\nbusy", mark="m1")
        call(keys, "GET", "a")
        self.assertEqual(unload(keys, "idle", "a"), busy)
        keys.set(request_for("a"), "done")
        self.assertEqual([unload(keys, "idle", "a"), unload(keys, "idle", "a")], [busy, "204"])

    def test_each_response_has_the_mark_of_its_requests_arrival(self) -> None:
        keys = replace(NOTES)
        self.assertEqual(call(keys, "PUT", "a", b"format 2\nsaved", mark="m1"), "204 m1")
        with self.assertLogs():
            self.assertEqual(call(keys, "PUT", "a", b"format 3\n", mark="refused"), "422")
        redirect: Message = {"type": "http.response.start", "status": 302, "headers": [(b"location", b"/")]}
        for head in redirect, {"type": "websocket.accept"}, {"type": "websocket.http.response.start"}:
            self.assertEqual([marks_of(keys, key, head) for key in ("a", "unknown", "")], [[b"m1"], [b"none"], []])
        self.assertEqual(marks_of(keys, "a", redirect, lambda: call(keys, "PUT", "a", mark="m2")), [b"m1"])
        self.assertEqual(marks_of(keys, "a", redirect), [b"m2"])

    def test_a_handler_that_outlives_its_key_cannot_change_the_state_of_a_later_put(self) -> None:
        keys = replace(NOTES)
        late = [arrive(keys, "a", "http")]
        call(keys, "PUT", "a", b"format 2\nold", mark="m1")
        late += arrive(keys, "a", "http"), arrive(keys, "a", "websocket")
        unload(keys, "lost", "a")
        call(keys, "PUT", "a", b"format 2\nsaved", mark="m2")
        for request in late:
            self.assertRaisesRegex(LookupError, "the key has left", keys.get, request)
            self.assertRaisesRegex(LookupError, "the key has left", keys.set, request, "late")
            self.assertRaisesRegex(LookupError, "the key has left", keys.remove, request)
        self.assertEqual(call(keys, "GET", "a"), "200 m2 format 2\nsaved")

    def test_behind_a_gate_without_marks_a_session_that_outlives_a_put_gets_the_new_value(self) -> None:
        keys = replace(NOTES)
        handshake = arrive(keys, "a", "http")
        call(keys, "PUT", "a", b"format 2\nback")
        self.assertEqual(keys.get(handshake), "back")

    def test_a_value_of_a_known_version_is_not_packed(self) -> None:
        pack = Mock(side_effect=str.encode)
        keys = replace(NOTES, pack=pack, version=Mock(side_effect=[7, 7, 8, 8]))
        call(keys, "PUT", "a", b"format 2\nold", mark="m1")
        self.assertEqual(call(keys, "GET", "a"), '200 m1 "0-7" format 2\nold')
        self.assertEqual([call(keys, "GET", "a", unless='"0-7"'), pack.call_count], ['304 m1 "0-7"', 1])
        self.assertEqual(call(keys, "GET", "a", unless='"0-7"'), '200 m1 "0-8" format 2\nold')
        # The next value has the same version.
        keys.set(request_for("a"), "new")
        self.assertEqual(call(keys, "GET", "a", unless='"0-8"'), '200 m1 "1-8" format 2\nnew')

    def test_each_key_names_its_alarm_which_is_called_only_while_it_is_due(self) -> None:
        alarm = AsyncMock(side_effect=lambda _, request: keys.remove(request))
        keys: Keys[str] = replace(NOTES, alarm_at=float, alarm=alarm)
        self.assertEqual(call(keys, "GET", "unknown"), "204 none")
        for seconds, header in [(b"253402300799", "253402300799000.000"), (b"1.5", "1500.000")]:
            self.assertEqual(call(keys, "PUT", "a", b"format 2\n" + seconds, mark="m1"), f"204 m1 {header}")
            self.assertEqual(call(keys, "POST /_keys/alarm", "a", marker=b""), "403")
            self.assertEqual(call(keys, "POST /_keys/alarm", "a"), "204 m1")
        self.assertEqual([alarm.await_count, call(keys, "GET", "a")], [1, "204 m1 none"])


if __name__ == "__main__":
    unittest.main()
