"""The middleware for ASGI."""

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from ._call import KEY_HEADER, Call
from ._entries import WRONG_MARK, Arrival, Entries, arrival_of
from ._hook import MARK_HEADER, Body, Hook, Reply, failure, forbidden, is_for_hook, is_from_gate, refusal
from ._lifecycle import T
from ._request_log import RequestError

RESPONSE_HEADS = "http.response.start", "websocket.accept", "websocket.http.response.start"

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

        entries.entry_of(call)
        response = _Response(send, arrival_of(call))
        try:
            await app(scope, receive, response.send)
        except RequestError as error:
            if scope["type"] != "http" or (response.has_begun and not response.is_refused):
                raise
            await response.refuse(error)

    return serve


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
