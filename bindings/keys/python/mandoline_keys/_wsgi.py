"""The middleware for WSGI."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from http import HTTPStatus
from itertools import chain, islice
from typing import Any

from ._call import KEY_HEADER, Call
from ._entries import WRONG_MARK, Entries, arrival_of
from ._hook import MARK_HEADER, Body, Hook, Reply, failure, forbidden, is_for_hook, is_from_gate, refusal
from ._lifecycle import T
from ._request_log import RequestError
from ._versions import RESERVED_HEADERS

READ_BYTES = 64 * 1024

# Python 3.10 lacks `wsgiref.types`.
Environ = dict[str, Any]
Write = Callable[[bytes], object]
StartResponse = Callable[..., Write]
WsgiApp = Callable[[Environ, StartResponse], Iterable[bytes]]
Headers = list[tuple[str, str]]


def wrap(app: WsgiApp, hook: Hook[T], entries: Entries[T]) -> WsgiApp:
    def serve(environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        call = Call(environ)
        if is_for_hook(call):
            return _send_reply(start_response, _answer_gate(hook, call))
        if not call.header(KEY_HEADER):
            return app(environ, start_response)

        entry = entries.entry_of(call)
        response = _Response(start_response, entry.mark or WRONG_MARK, RESERVED_HEADERS if entry.versions else ())
        try:
            with entry.lock:
                body = response.run(app, environ)
        except RequestError as error:
            return response.refuse(error)
        if response.is_failure() and (refused := arrival_of(call).refusal):
            _close(body)
            return response.refuse(refused)
        if entry.versions:
            body, is_complete = response.look_ahead(body, environ)
            if is_complete:
                response.add_headers(hook.describe(call.key(), entry, may_wait=True))
        response.begin()
        return body

    return serve


class _Response:
    """Adds the mark to the application's head, and holds that head back while a refusal may still replace it."""

    def __init__(self, start_response: StartResponse, mark: str, reserved_names: tuple[str, ...]) -> None:
        self._start_response = start_response
        self._mark = mark
        self._reserved_names = reserved_names
        self._head: tuple[str, Headers] | None = None
        self._write: Write | None = None

    def run(self, app: WsgiApp, environ: Environ) -> Iterable[bytes]:
        """Runs the application until it has a head. One that is a generator gets there only with its first chunk."""
        body = app(environ, self._start)
        return body if self._head else _StartedBody(body)

    def look_ahead(self, body: Iterable[bytes], environ: Environ) -> tuple[Iterable[bytes], bool]:
        """Returns the body to send, and whether all its bytes are made while the head is still here."""
        if self._write or not self._head:
            return body, False
        # Django's responses have `streaming`.
        if type(body) in (list, tuple) or getattr(body, "streaming", None) is False:
            return body, True

        # Flask hides even a plain text in an iterator, so see whether the first chunk is all. This delays nothing,
        # because a WSGI server sends no head before that chunk. But the server must still recognise its own files.
        if self._declared_length() is None or type(body) is environ.get("wsgi.file_wrapper"):
            return body, False
        started = body if isinstance(body, _StartedBody) else _StartedBody(body)
        return started, not self._write and self._declared_length() == str(started.first_bytes)

    def add_headers(self, headers: dict[str, str]) -> None:
        if self._head:
            self._head[1].extend(headers.items())

    def is_failure(self) -> bool:
        return self._head is not None and self._head[0].startswith("500") and not self._write

    def refuse(self, error: RequestError) -> Iterable[bytes]:
        if self._write:
            raise error
        body = _send_reply(self._start, refusal(error))
        self.begin()
        return body

    def begin(self) -> Write:
        if not self._head:
            raise RuntimeError("the application has not called start_response")
        self._write = self._write or self._start_response(*self._head)
        return self._write

    def _declared_length(self) -> str | None:
        status, headers = self._head or ("", [])
        if status.startswith(("204", "304")):
            return "0"
        return next((value for name, value in headers if name.lower() == "content-length"), None)

    def _start(self, status: str, headers: Headers, exc_info: object = None) -> Write:
        allowed = [(name, value) for name, value in headers if name.lower() not in self._reserved_names]
        self._head = status, [*allowed, (MARK_HEADER, self._mark)]
        if self._write:
            return self._start_response(*self._head, exc_info)
        return lambda chunk: self.begin()(chunk)


class _StartedBody:
    """A body whose first chunk is made at once."""

    def __init__(self, body: Iterable[bytes]) -> None:
        self._body = body
        try:
            rest = iter(body)
            first = list(islice(rest, 1))
            self.first_bytes = sum(map(len, first))
            self._chunks = chain(first, rest)
        except BaseException:
            self.close()
            raise

    def __iter__(self) -> Iterator[bytes]:
        return self._chunks

    def close(self) -> None:
        _close(self._body)


def _answer_gate(hook: Hook[T], call: Call) -> Reply:
    if not is_from_gate(call):
        return forbidden()
    try:
        answer = hook.answer(call, _read_body(call))
        if isinstance(answer, Reply):
            return answer
        with answer.entry.lock:
            if work := hook.start_alarm(answer):
                asyncio.run(_wait_for(work))
        return answer.reply
    except Exception as error:  # noqa: BLE001 - `failure` logs it.
        return failure(call, error)


async def _wait_for(work: Awaitable[None]) -> None:
    await work


def _read_body(call: Call) -> Body:
    """Without a length, only a server that ends the stream by itself allows a read."""
    body, stream = Body(), call.fields["wsgi.input"]
    if length := int(call.fields.get("CONTENT_LENGTH") or 0):
        while body.size < length:
            if not (chunk := stream.read(min(READ_BYTES, length - body.size))):
                raise ConnectionError("the gate has left before the end of the body")
            body.feed(chunk)
    elif call.fields.get("wsgi.input_terminated"):
        while chunk := stream.read(READ_BYTES):
            body.feed(chunk)
    elif call.header("transfer-encoding"):
        raise RuntimeError("this WSGI server cannot read a chunked body: use another, such as gunicorn")
    return body


def _send_reply(start_response: StartResponse, reply: Reply) -> Iterable[bytes]:
    start_response(f"{reply.status} {HTTPStatus(reply.status).phrase}", reply.head())
    return [reply.body]


def _close(body: Iterable[bytes]) -> None:
    if close := getattr(body, "close", None):
        close()
