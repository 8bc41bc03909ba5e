"""The settings of `Keys`."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from datetime import timedelta
from typing import Generic, TypeVar

from ._call import Request

# Proxies and clients repeat a request for less than this time.
REMEMBER_MIN = timedelta(minutes=5)
# With this limit, the time at which an id is forgotten is a valid alarm.
REMEMBER_MAX = timedelta(days=100 * 365)

T = TypeVar("T")


@dataclass(kw_only=True)
class Lifecycle(Generic[T]):
    """How your values are serialised, and when they wake."""

    # The number of the format that `pack` writes, from 1. Raise it when older versions could not read the bytes.
    format: int
    # The other formats that `unpack` reads. Bytes that were not written by this package have format 0.
    also_reads: Collection[int] = ()
    pack: Callable[[T], bytes]
    # Gets the bytes and their format. Raise an error if you cannot read them, so that the key stays at its old
    # server. Start no tasks here, because the key may never arrive.
    unpack: Callable[[bytes, int], T]
    # Return True while work goes on without a request. The key does not move until then.
    is_busy: Callable[[T], bool] = lambda _: False
    # Return something short that changes after each change of the value, such as a counter. A gate with a store needs
    # the value after each output, and `pack` is skipped if the version is the same.
    version: Callable[[T], str | int] | None = None
    # Returns when to call `alarm` for the value, as `time.time()` counts. The time must follow from what `pack`
    # writes, because it is saved and moves with those bytes.
    alarm_at: Callable[[T], float | None] | None = None
    # Handles that time, also after a move or a crash. Change the value in one step, so that it names another time or
    # none, or give the request to `set` or `remove`. It may be async. After an `await`, check the time again, because
    # another request may have changed it. An alarm that raises or keeps its time is retried.
    alarm: Callable[[T, Request], Awaitable[None] | None] | None = None
    # How long `once` remembers the id of a request, from 5 minutes.
    remember_requests: timedelta | None = None

    def __post_init__(self) -> None:
        if (self.alarm_at is None) != (self.alarm is None):
            raise ValueError("an alarm needs both alarm_at and alarm: add the missing one")
        duration = self.remember_requests
        if duration is not None and not (isinstance(duration, timedelta) and REMEMBER_MIN <= duration <= REMEMBER_MAX):
            raise ValueError("remember_requests must be a timedelta, from 5 minutes to 100 years")
