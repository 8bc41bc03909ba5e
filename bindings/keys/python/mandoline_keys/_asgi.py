"""The middleware for ASGI."""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from functools import partial
from typing import Any

from ._call import KEY_HEADER, Call
from ._entries import WRONG_MARK, Arrival, Entries, arrival_of
from ._hook import MARK_HEADER, Body, Hook, Reply, failure, forbidden, is_for_hook, is_from_gate, refusal
from ._lifecycle import T
from ._request_log import RequestError
from ._versions import RESERVED_HEADERS

RESPONSE_HEADS = "http.response.start", "websocket.accept", "websocket.http.response.start"
RESERVED_NAMES = {name.encode() for name in RESERVED_HEADERS}

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]


def wrap(app: App, hook: Hook[T], entries: Entries[T]) -> App:
    async def serve(scope: Message, receive: Receive, send: Send) -> None:
        call = Call(scope)
        if scope["type"] == "http" and is_for_hook(call):
            return await _send_reply(send, await _answer_gate(hook, call, receive))
        if not call.header(KEY_HEADER):
            return await app(scope, receive, send)

        entry = entries.entry_of(call)
        if not entry.versions:
            return await _respond(app, call, receive, send)

        # A thread may hold the key's lock for long, and the event loop must not wait for it.
        sender = _InlineSender(send, partial(hook.describe, call.key(), entry, may_wait=False))
        try:
            await _respond(app, call, receive, sender.send)
        finally:
            await sender.flush()

    return serve


async def _respond(app: App, call: Call, receive: Receive, send: Send) -> None:
    response = _Response(send, arrival_of(call))
    try:
        await app(call.fields, receive, response.send)
    except RequestError as error:
        if call.fields["type"] != "http" or (response.has_begun and not response.is_refused):
            raise
        await response.refuse(error)


class _Response:
    """Adds the mark to the application's response, and replaces the 500 that it makes of a `RequestError`."""

    def __init__(self, send: Send, arrival: Arrival) -> None:
        self._send = send
        self._arrival = arrival
        self.has_begun = False
        self.is_refused = False

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start" and message["status"] == 500 and self._arrival.refusal:
            await self.refuse(self._arrival.refusal)
        if not self.is_refused:
            await self._send_marked(message)

    async def refuse(self, error: RequestError) -> None:
        if not self.is_refused:
            self.is_refused = True
            await _send_reply(self._send_marked, refusal(error))

    async def _send_marked(self, message: Message) -> None:
        if message["type"] in RESPONSE_HEADS:
            self.has_begun = True
            mark = MARK_HEADER.encode(), (self._arrival.mark or WRONG_MARK).encode("latin-1")
            message = {**message, "headers": [*(message.get("headers") or ()), mark]}
        await self._send(message)


class _InlineSender:
    """Describes the key's state in the head of a response whose body is a single message.

    It holds the head until the next message, but only while the application runs on without a pause. So the head of a
    stream does not wait for its first event.
    """

    def __init__(self, send: Send, describe: Callable[[], dict[str, str]]) -> None:
        self._send = send
        self._describe = describe
        self._held: tuple[Message, asyncio.Handle] | None = None
        self._sending: asyncio.Future[None] | None = None

    async def send(self, message: Message) -> None:
        if message["type"] in RESPONSE_HEADS:
            headers = [pair for pair in message["headers"] if bytes(pair[0]).lower() not in RESERVED_NAMES]
            message = {**message, "headers": headers}
        if self._held and message["type"] == "http.response.body" and not message.get("more_body"):
            head, _ = self._held
            head["headers"] += [(name.encode(), value.encode()) for name, value in self._describe().items()]
        await self.flush()

        # Trailers may show a later state than the body.
        if message["type"] == "http.response.start" and not message.get("trailers") and (loop := _running_loop()):
            self._held = message, loop.call_soon(self._send_in_background)
        else:
            await self._send(message)

    async def flush(self) -> None:
        if self._held:
            await self._send(self._take_head())
        elif self._sending:
            sending, self._sending = self._sending, None
            await sending

    def _send_in_background(self) -> None:
        self._sending = asyncio.ensure_future(self._send(self._take_head()))

    def _take_head(self) -> Message:
        assert self._held, "taking the head cancels the call that would take it again"
        (head, timer), self._held = self._held, None
        timer.cancel()
        return head


def _running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns None in a server that runs on Trio."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def _answer_gate(hook: Hook[T], call: Call, receive: Receive) -> Reply:
    if not is_from_gate(call):
        return forbidden()
    try:
        answer = hook.answer(call, await _read_body(receive))
        if isinstance(answer, Reply):
            return answer
        async with answer.entry.ringing:
            if work := hook.start_alarm(answer):
                await work
        return answer.reply
    except Exception as error:  # noqa: BLE001 - `failure` logs it.
        return failure(call, error)


async def _read_body(receive: Receive) -> Body:
    body = Body()
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ConnectionError("the gate has left before the end of the body")
        body.feed(message.get("body", b""))
        if not message.get("more_body"):
            return body


async def _send_reply(send: Send, reply: Reply) -> None:
    headers = [(name.encode(), value.encode("latin-1")) for name, value in reply.head()]
    await send({"type": "http.response.start", "status": reply.status, "headers": headers})
    await send({"type": "http.response.body", "body": reply.body})
