"""The state in responses, for each way in which ASGI and WSGI can send one. bindings/keys/suite has the other cases."""

import asyncio
import io
import sys
import threading
import unittest
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any
from wsgiref.util import FileWrapper

from django.http import HttpResponse, StreamingHttpResponse
from test_keys import COUNTS, TIMEOUT_SECONDS, Environ, WsgiApp, call_hook, environ_for, increment

from mandoline_keys import App, Keys, Message, Receive, Send

FORGED = [("Mandoline-Version", "999999"), ("mandoline-state", "Zm9yZ2Vk"), ("MANDOLINE-ALARM", "1")]
HEAD = {"type": "http.response.start", "status": 200, "headers": [(n.encode(), v.encode()) for n, v in FORGED]}
LAST = {"type": "http.response.body", "body": b"last"}
DESCRIBED = ["mandoline-mark", "mandoline-version", "mandoline-state", "mandoline-alarm"]
ONLY_MARKED = ["mandoline-mark"]


def inline_keys(**settings: Any) -> Keys[Any]:
    keys = replace(COUNTS, **settings)
    call_hook(keys, "PUT", HTTP_MANDOLINE_INLINE="4096")
    return keys


def wsgi_head(keys: Keys[Any], app: WsgiApp) -> dict[str, str]:
    head: dict[str, str] = {}

    def start_response(status: str, headers: list[tuple[str, str]]) -> Callable[[bytes], object]:
        head.update((name, value) for name, value in headers if name.lower().startswith("mandoline"))
        return len

    list(keys.wsgi_middleware(app)(environ_for("a") | {"wsgi.file_wrapper": FileWrapper}, start_response))
    return head


def asgi_names(keys: Keys[int], app: App, has_head: asyncio.Event | None = None) -> list[str]:
    """Returns the names of the response's headers."""
    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)
        if has_head:
            has_head.set()

    scope = {"type": "http", "method": "POST", "path": "/", "headers": [(b"mandoline-gate-key", b"a")]}
    receive = asyncio.Queue[Message]().get
    asyncio.run(asyncio.wait_for(keys.middleware(app)(scope, receive, send), TIMEOUT_SECONDS))
    return [name.decode() for name, _ in sent[0]["headers"]]


class WsgiTest(unittest.TestCase):
    def test_only_a_complete_body_has_the_state_and_none_has_forged_headers(self) -> None:
        def check(make_body: Callable[[Any], Any], length: str | None, names: list[str]) -> None:
            def app(environ: Environ, start_response: Any) -> Any:
                increment(keys, environ)
                return make_body(start_response("200 OK", FORGED + ([("Content-Length", length)] if length else [])))

            keys = inline_keys()
            self.assertEqual(list(wsgi_head(keys, app)), names)

        check(lambda _: [b"a", b"b"], None, DESCRIBED)
        check(lambda _: iter([b"ab"]), "2", DESCRIBED)
        check(lambda _: HttpResponse(b"ab"), None, DESCRIBED)
        check(lambda _: iter([b"ab"]), None, ONLY_MARKED)
        check(lambda _: iter([b"a", b"b"]), "2", ONLY_MARKED)
        check(lambda _: StreamingHttpResponse([b"ab"]), None, ONLY_MARKED)
        check(lambda _: FileWrapper(io.BytesIO(b"ab")), "2", ONLY_MARKED)
        check(lambda write: [b"b" * write(b"a")], "2", ONLY_MARKED)

    def test_the_state_has_a_change_that_the_first_chunk_makes(self) -> None:
        def chunks(environ: Environ) -> Iterator[bytes]:
            yield b"%d" % increment(keys, environ)

        def app(environ: Environ, start_response: Any) -> Iterable[bytes]:
            start_response("200 OK", [("content-length", "1")])
            return chunks(environ)

        keys = inline_keys()
        self.assertEqual(b64decode(wsgi_head(keys, app)["mandoline-state"]), b"format 1\n1")

    def test_the_number_rises_even_if_the_version_goes_back_and_an_error_leaves_it_out(self) -> None:
        def write(count: int) -> dict[str, str]:
            def app(environ: Environ, start_response: Any) -> Iterable[bytes]:
                value[0] = count
                start_response("200 OK", [])
                return []

            return wsgi_head(keys, app)

        keys, value = inline_keys(pack=lambda value: b"%d" % value[0], version=lambda value: 6 % value[0]), [0]
        keys.set(environ_for("a"), value)
        numbers = [int(write(count)["mandoline-version"]) for count in (4, 4, 3, 4)]
        self.assertEqual([number - numbers[0] for number in numbers], [0, 0, 1, 2])
        self.assertEqual(list(write(0)), ONLY_MARKED)

    def test_in_threads_each_number_names_one_state_that_has_the_responses_change(self) -> None:
        def write(_: int) -> tuple[int, dict[str, str]]:
            def app(environ: Environ, start_response: Any) -> Iterable[bytes]:
                start_response("200 OK", [("mandoline-count", str(increment(keys, environ)))])
                return []

            head = wsgi_head(keys, app)
            return int(head["mandoline-version"]), head

        keys = inline_keys()
        self.addCleanup(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(1e-6)
        with ThreadPoolExecutor(8) as threads:
            heads = list(threads.map(write, range(400)))
        states = [(number, b64decode(head["mandoline-state"])) for number, head in heads if "mandoline-state" in head]
        counts = {number: int(state.split()[-1]) for number, state in sorted(states)}
        self.assertEqual([len(counts), list(counts.values())], [len(states), sorted(set(counts.values()))])
        for number, head in heads:
            self.assertGreaterEqual(counts[number], int(head["mandoline-count"]))


class AsgiTest(unittest.TestCase):
    def test_only_a_single_body_message_has_the_state_and_none_has_forged_headers(self) -> None:
        def check(messages: list[dict[str, Any]], names: list[str]) -> None:
            async def app(scope: Message, receive: Receive, send: Send) -> None:
                increment(keys, scope)
                for message in messages:
                    await send(message)

            keys = inline_keys()
            self.assertEqual(asgi_names(keys, app), names)

        check([HEAD, LAST], DESCRIBED)
        check([HEAD, LAST | {"more_body": True}, LAST], ONLY_MARKED)
        check([HEAD | {"trailers": True}, LAST], ONLY_MARKED)
        check([HEAD, {"type": "http.response.pathsend"}], ONLY_MARKED)
        check([HEAD], ONLY_MARKED)
        check([HEAD | {"type": "websocket.accept"}], ONLY_MARKED)

    def test_the_head_of_a_stream_does_not_wait_for_its_first_event(self) -> None:
        has_head = asyncio.Event()

        async def app(scope: Message, receive: Receive, send: Send) -> None:
            await send(HEAD)
            await has_head.wait()
            await send(LAST)

        self.assertEqual(asgi_names(inline_keys(), app, has_head), ONLY_MARKED)

    def test_a_response_does_not_wait_for_a_thread_in_the_middle_of_a_change(self) -> None:
        keys, is_locked, may_end = inline_keys(), threading.Event(), threading.Event()

        def change() -> None:
            with keys.lock(environ_for("a")):
                is_locked.set()
                may_end.wait(TIMEOUT_SECONDS)

        async def app(scope: Message, receive: Receive, send: Send) -> None:
            await send(HEAD)
            await send(LAST)

        with ThreadPoolExecutor() as threads:
            threads.submit(change)
            self.assertTrue(is_locked.wait(TIMEOUT_SECONDS))
            names = asgi_names(keys, app)
            may_end.set()
        self.assertEqual(names, ONLY_MARKED)
