"""The class that a server uses."""

import inspect
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TypeVar, cast

from . import _asgi, _wsgi
from ._call import Call, Request
from ._entries import Entries, arrival_of, now_ms
from ._hook import Hook
from ._lifecycle import Lifecycle, T
from ._request_log import RequestError, identify, to_json

R = TypeVar("R")


@dataclass(kw_only=True)
class Keys(Lifecycle[T]):
    """The values of a server, one for each key.

    Each method that takes a request raises LookupError if the key was forgotten after that request began.
    """

    _entries: Entries[T] = field(default_factory=Entries, init=False, repr=False)

    def get(self, request: Request) -> T | None:
        """Makes no value for an absent key, so the gate can evict keys that do not exist."""
        with self._entries.locked(Call(request)) as entry:
            return entry.value

    def set(self, request: Request, value: T) -> None:
        with self._entries.locked(Call(request)) as entry:
            entry.value = value
            entry.generation += 1

    def remove(self, request: Request) -> None:
        """The ids of requests stay, so that a repeat does not change the next value."""
        with self._entries.locked(Call(request)) as entry:
            entry.value = None
            entry.is_imported = False

    def once(self, request: Request, body: bytes | str, change: Callable[[], R]) -> R:
        """Runs `change` once, however often a request with this `Idempotency-Key` comes. Repeats get the same result.

        Without that header, it just runs the change. `body` is the request's body, which must be the same in a repeat.
        `change` must not be async, and returns a JSON value. If it raises an error, the id is not recorded, so raise
        before you change the value.

        Raises RequestError if the id is invalid or belongs to another request, or if the key has too many.
        """
        if not self.remember_requests:
            raise RuntimeError("once needs remember_requests: give Keys a timedelta of 5 minutes or more")
        if not isinstance(body, bytes | bytearray | str):
            raise TypeError("once needs the body as bytes or a string: pass the body before it is parsed")
        call = Call(request)
        with self._entries.locked(call) as entry:
            entry.prune_requests()
            try:
                identity = identify(call, body.encode() if isinstance(body, str) else body)
                known = entry.requests.admit(identity) if identity else None
            except RequestError as error:
                arrival_of(call).refusal = error
                raise
            if known:
                return cast(R, json.loads(known))

            result = change()
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("the change of once must not be async: await before you call once")
            if not identity:
                return result
            result_json = b"null"
            try:
                result_json = to_json(result)
            finally:
                # The change has happened even if its result is not JSON, so a repeat must not run it again.
                forget_at_ms = now_ms() + self.remember_requests // timedelta(milliseconds=1)
                entry.requests.record(identity, forget_at_ms, result_json)
                entry.generation += 1
            return cast(R, json.loads(result_json))

    @contextmanager
    def lock(self, request: Request) -> Iterator[None]:
        """Keeps other threads and the gate's calls away from a key, for a change from a thread. Never await inside.

        `once` holds this lock, and so does each handler behind `wsgi_middleware`.
        """
        with self._entries.locked(Call(request)):
            yield

    def middleware(self, app: _asgi.App) -> _asgi.App:
        """Answers the gate in front of an ASGI application, so that its logins and limits on bodies do not apply.

        It also gives each response of `app` its key's mark. So make it the outermost middleware, because the gate
        rejects a response to a write that lacks the mark, even a redirect.
        """
        return _asgi.wrap(app, Hook(self, self._entries), self._entries)

    def wsgi_middleware(self, app: _wsgi.WsgiApp) -> _wsgi.WsgiApp:
        """Like `middleware`, for a WSGI application.

        The handlers of one key run one at a time, each until it returns its response. So a handler must not wait for
        another request of its key. A streamed body runs without that lock, and may wait.
        """
        return _wsgi.wrap(app, Hook(self, self._entries), self._entries)
