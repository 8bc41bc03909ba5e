"""The cases that only Python has: threads, frameworks and wrong use. bindings/keys/suite has all others."""

import asyncio
import io
import json
import sys
import threading
import time
import unittest
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from typing import Any
from wsgiref.util import setup_testing_defaults
from wsgiref.validate import validator

import django
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.urls import path

from mandoline_keys import App, Keys, Message, Receive, Request, RequestError, Send, key_of

Environ = dict[str, Any]
WsgiApp = Callable[[Environ, Any], Iterable[bytes]]

# Only a failure waits this long.
TIMEOUT_SECONDS = 30
COUNTS = Keys[int](
    format=1,
    pack=lambda count: b"%d" % count,
    unpack=lambda packed, _: int(packed),
    remember_requests=timedelta(minutes=5),
)


def environ_for(key: str, method: str = "POST", body: bytes = b"", **more: Any) -> Environ:
    environ: Environ = {"REQUEST_METHOD": method, "QUERY_STRING": "", "CONTENT_LENGTH": str(len(body))}
    environ |= {"HTTP_MANDOLINE_GATE_KEY": key, "wsgi.input": io.BytesIO(body), "SCRIPT_NAME": "", "PATH_INFO": "/"}
    setup_testing_defaults(environ)
    return environ | more


def call_wsgi(app: WsgiApp, environ: Environ) -> str:
    """Returns the status, the mark and the body. The application may start only one response."""
    heads: list[tuple[str, dict[str, str]]] = []
    chunks: list[bytes] = []

    def start_response(status: str, headers: list[tuple[str, str]]) -> Callable[[bytes], None]:
        heads.append((status, dict(headers)))
        return chunks.append

    body = app(environ, start_response)
    chunks += body
    getattr(body, "close", lambda: None)()
    [(status, headers)] = heads
    return " ".join(filter(None, [status[:3], headers.get("mandoline-mark"), b"".join(chunks).decode()]))


def call_asgi(app: App, request_id: bytes) -> str:
    """Returns the status and the body of a POST."""
    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)

    async def run() -> None:
        received: asyncio.Queue[Message] = asyncio.Queue()
        received.put_nowait({"type": "http.request"})
        headers = [(b"mandoline-gate-key", b"a"), (b"idempotency-key", request_id)]
        await app({"type": "http", "method": "POST", "path": "/", "headers": headers}, received.get, send)

    asyncio.run(run())
    [status] = [message["status"] for message in sent if "status" in message]
    return f"{status} {b''.join(message.get('body', b'') for message in sent).decode()}"


def call_hook(keys: Keys[int], method: str, body: bytes = b"", **more: Any) -> str:
    hook = {"PATH_INFO": "/_keys", "QUERY_STRING": "key=a", "HTTP_MANDOLINE_HOOK": "1", "HTTP_MANDOLINE_MARK": "m1"}
    app = keys.wsgi_middleware(lambda *_: [])
    return call_wsgi(app, environ_for("", method, body, **(hook | more)))


def increment(keys: Keys[int], request: Request) -> int:
    count = (keys.get(request) or 0) + 1
    # Lets another thread run in the middle of the change.
    time.sleep(0)
    keys.set(request, count)
    return count


def increment_once(keys: Keys[int], request: Request) -> bytes:
    return b"%d" % keys.once(request, b"", lambda: increment(keys, request))


class ThreadsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.keys = replace(COUNTS)
        call_hook(self.keys, "PUT")
        self.threads = ThreadPoolExecutor(8)
        self.addCleanup(self.threads.shutdown)
        self.addCleanup(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(1e-6)

    def test_no_change_is_lost_in_a_handler_a_generator_or_the_lock(self) -> None:
        def handler(environ: Environ, start_response: Any) -> Iterable[bytes]:
            increment(self.keys, environ)
            start_response("200 OK", [])
            return []

        def generator(environ: Environ, start_response: Any) -> Iterator[bytes]:
            yield from handler(environ, start_response)

        def change(number: int) -> None:
            environ = environ_for("a")
            if number % 3 == 0:
                with self.keys.lock(environ):
                    increment(self.keys, environ)
            else:
                call_wsgi(self.keys.wsgi_middleware(handler if number % 3 == 1 else generator), environ)

        list(self.threads.map(change, range(600)))
        self.assertEqual(call_hook(self.keys, "GET"), "200 m1 format 1\n600")

    def test_repeats_in_threads_count_once_and_each_export_has_as_many_ids_as_changes(self) -> None:
        def repeat_and_export(number: int) -> None:
            increment_once(self.keys, environ_for("a", HTTP_IDEMPOTENCY_KEY=str(number // 4)))
            _, ids, _, count = call_hook(self.keys, "GET").split("\n")
            self.assertEqual(len(json.loads(ids)), int(count))

        list(self.threads.map(repeat_and_export, range(400)))
        self.assertEqual(self.keys.get(environ_for("a")), 100)

    def test_a_stream_that_waits_holds_up_neither_its_key_nor_the_gate(self) -> None:
        is_waiting, may_end = threading.Event(), threading.Event()

        def stream(environ: Environ, start_response: Any) -> Iterator[bytes]:
            start_response("200 OK", [])
            yield b"first "
            is_waiting.set()
            yield b"last" if may_end.wait(TIMEOUT_SECONDS) else b"timed out"

        response = self.threads.submit(call_wsgi, self.keys.wsgi_middleware(stream), environ_for("a"))
        self.assertTrue(is_waiting.wait(TIMEOUT_SECONDS))
        self.assertEqual(
            [increment(self.keys, environ_for("a")), call_hook(self.keys, "GET")], [1, "200 m1 format 1\n1"]
        )
        may_end.set()
        self.assertEqual(response.result(), "200 m1 first last")


settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__)
django.setup()
DJANGO_COUNTS = replace(COUNTS)
urlpatterns = [path("", lambda request: HttpResponse(increment_once(DJANGO_COUNTS, request)))]


class FrameworksTest(unittest.TestCase):
    def test_each_style_of_wsgi_gets_its_mark_and_its_refusal(self) -> None:
        keys = replace(COUNTS)
        call_hook(keys, "PUT")
        head = "200 OK", [("content-type", "text/plain")]

        def head_first(environ: Environ, start_response: Any) -> Iterable[bytes]:
            start_response(*head)
            return [increment_once(keys, environ)]

        def generator(environ: Environ, start_response: Any) -> Iterator[bytes]:
            yield from head_first(environ, start_response)

        def writer(environ: Environ, start_response: Any) -> Iterable[bytes]:
            start_response(*head)(increment_once(keys, environ))
            return []

        for style in head_first, generator, writer:
            app = validator(keys.wsgi_middleware(style))
            self.assertEqual(call_wsgi(app, environ_for("a", HTTP_IDEMPOTENCY_KEY="id")), "200 m1 1")
            self.assertRegex(call_wsgi(app, environ_for("a", HTTP_IDEMPOTENCY_KEY="")), "^400 m1 the Idempotency-Key")

    def test_a_refusal_replaces_the_500_of_django(self) -> None:
        wsgi = DJANGO_COUNTS.wsgi_middleware(WSGIHandler())
        handler: Any = ASGIHandler()
        asgi = DJANGO_COUNTS.middleware(handler)
        self.assertEqual(call_wsgi(wsgi, environ_for("a", HTTP_IDEMPOTENCY_KEY="id")), "200 none 1")
        self.assertEqual(call_asgi(asgi, b"id"), "200 1")
        with self.assertLogs("django"):
            self.assertRegex(call_wsgi(wsgi, environ_for("a", HTTP_IDEMPOTENCY_KEY="")), "^400 none the Idem.*UUID\n$")
            self.assertRegex(call_asgi(asgi, b""), "^400 the Idem.*UUID\n$")

    def test_an_asgi_application_that_sends_a_500_and_raises_has_one_response(self) -> None:
        keys = replace(COUNTS)

        async def app(scope: Message, receive: Receive, send: Send) -> None:
            try:
                increment_once(keys, scope)
            except RequestError:
                await send({"type": "http.response.start", "status": 500})
                await send({"type": "http.response.body", "body": b"failed"})
                raise

        self.assertRegex(call_asgi(keys.middleware(app), b""), "^400 the Idem.*UUID\n$")

    def test_a_put_whose_body_is_cut_short_or_unreadable_is_refused(self) -> None:
        keys = replace(COUNTS)
        for more in {"CONTENT_LENGTH": "12"}, {"CONTENT_LENGTH": "", "HTTP_TRANSFER_ENCODING": "chunked"}:
            with self.assertLogs("mandoline_keys"):
                self.assertEqual(call_hook(keys, "PUT", b"format 1\n12", **more), "500")
        self.assertEqual(call_hook(keys, "GET"), "204")

    def test_an_async_alarm_also_rings_behind_wsgi(self) -> None:
        async def alarm(count: int, request: Request) -> None:
            await asyncio.sleep(0)
            keys.set(request, len(key_of(request)))

        keys: Keys[int] = replace(COUNTS, alarm_at=float, alarm=alarm)
        call_hook(keys, "PUT", b"format 1\n7")
        self.assertEqual(call_hook(keys, "POST", PATH_INFO="/_keys/alarm"), "204 m1")
        self.assertEqual(call_hook(keys, "GET"), "200 m1 format 1\n1")


class WrongUseTest(unittest.TestCase):
    def test_wrong_settings_say_what_to_do(self) -> None:
        cases: list[tuple[dict[str, Any], str]] = [
            ({"remember_requests": timedelta(seconds=299)}, "from 5 minutes"),
            ({"remember_requests": timedelta.max}, "to 100 years"),
            ({"remember_requests": 600}, "must be a timedelta"),
            ({"alarm_at": float}, "both alarm_at and alarm"),
        ]
        for setting, advice in cases:
            self.assertRaisesRegex(ValueError, advice, replace, COUNTS, **setting)

    def test_wrong_calls_say_what_to_do_and_record_nothing(self) -> None:
        keys, request = replace(COUNTS), environ_for("a", HTTP_IDEMPOTENCY_KEY="id")
        self.assertRaisesRegex(TypeError, "not a key", keys.get, "a")
        self.assertRaisesRegex(LookupError, "call through a gate", keys.get, {"headers": []})
        self.assertRaisesRegex(TypeError, "before it is parsed", keys.once, request, {}, int)
        self.assertRaisesRegex(TypeError, "must not be async", keys.once, request, b"", lambda: asyncio.sleep(0))
        forgetful = replace(COUNTS, remember_requests=None)
        self.assertRaisesRegex(RuntimeError, "needs remember_requests", forgetful.once, request, b"", int)
        self.assertEqual(call_hook(keys, "GET"), "204")

    def test_a_change_whose_result_is_not_json_does_not_run_again(self) -> None:
        keys, request = replace(COUNTS), environ_for("a", HTTP_IDEMPOTENCY_KEY="id")
        self.assertRaisesRegex(TypeError, "not JSON", keys.once, request, b"", lambda: {increment(keys, request)})
        self.assertEqual([keys.once(request, b"", lambda: increment(keys, request)), keys.get(request)], [None, 1])

    def test_the_first_result_has_the_types_of_a_repeat(self) -> None:
        keys, request = replace(COUNTS), environ_for("a", HTTP_IDEMPOTENCY_KEY="id")
        results = [keys.once(request, "", lambda: ({1: "\ud800"},)) for _ in range(2)]
        self.assertEqual(results, [[{"1": "\ud800"}]] * 2)
