"""The same classes for asyncio. Calls that wait are coroutines, and the others are unchanged.

Cancelling a coroutine only ends the wait, and not the operation. All waits share one thread::

    clerk = aio.Clerk("kv", ["127.0.0.1:7400"])
    await clerk.ready(timeout=5)
    target = clerk.route("user-42")
"""

from __future__ import annotations

import asyncio
from typing import Any, Callable, Optional, Union

from . import ClerkState, Generation, Guard, Key, SliceletState, Target, _mandoline, slice_key

__all__ = ["Clerk", "Slicelet", "leaving", "lost", "overdue"]


async def _wait(begin: Callable[[Callable[[Any, Optional[BaseException]], None]], Any]) -> Any:
    """Starts an operation, and waits until another thread reports its result."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def settle(result: Any, error: Optional[BaseException]) -> None:
        if future.done():
            return
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)

    def done(result: Any, error: Optional[BaseException]) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(settle, result, error)

    waiting = begin(done)
    try:
        return await future
    finally:
        waiting.cancel()


class Clerk(_mandoline.Clerk):
    """Finds the owner of every key of a job: `mandoline_sharding.Clerk` for asyncio."""

    async def ready(self, timeout: Optional[float] = None) -> Generation:
        """Waits until an assignment is known, even an old one. Raises `TimedOut`."""
        result: Generation = await _wait(lambda done: self._ready(timeout, done))
        return result

    async def wait_for(
        self, generation: Union[Generation, str], timeout: Optional[float] = 5.0
    ) -> Generation:
        """Waits for this generation or a later one, such as one from a task's answer. Raises `TimedOut`."""
        result: Generation = await _wait(lambda done: self._wait_for(generation, timeout, done))
        return result

    async def wait_moved(
        self, key: Key, generation: Union[Generation, str], timeout: Optional[float] = 5.0
    ) -> Target:
        """Waits until the key's slice has moved, and returns the new task. `generation` is from the old task's 503."""
        result: Target = await _wait(lambda done: self._wait_moved(slice_key(key), generation, timeout, done))
        return result

    @property
    def state(self) -> ClerkState:
        """The state of the clerk's sources."""
        return ClerkState(*self._state())


class Slicelet(_mandoline.Slicelet):
    """The slices that a task owns: `mandoline_sharding.Slicelet` for asyncio.

    Callbacks run on the session's thread, too. Use `loop.call_soon_threadsafe` to continue in the loop.
    """

    async def ready(self, timeout: Optional[float] = None) -> Generation:
        """Waits until the task is registered and has its assignment.

        Raises `NotReady` if the leader refuses the task, and `TimedOut`.
        """
        result: Generation = await _wait(lambda done: self._ready(timeout, done))
        return result

    async def shutdown(self) -> int:
        """Drains the task, and returns the number of slices that it still owned. Cancelling this ends the wait,
        while the drain goes on without the limit of `grace`.
        """
        result: int = await _wait(lambda done: self._shutdown(done))
        return result

    @property
    def state(self) -> SliceletState:
        """The state of the task's session."""
        return SliceletState(*self._state())

    async def __aenter__(self) -> Slicelet:
        return self

    async def __aexit__(self, *_error: Any) -> None:
        await self.shutdown()


async def lost(guard: Guard, timeout: Optional[float] = None) -> None:
    """Waits until the task no longer owns the guard's key, or has released the guard. Raises `TimedOut`."""
    await _wait(lambda done: guard._lost(timeout, done))


async def leaving(guard: Guard, timeout: Optional[float] = None) -> None:
    """Waits until the guard's key is leaving this task. A socket then closes, and releases its guard."""
    await _wait(lambda done: guard._leaving(timeout, done))


async def overdue(guard: Guard, timeout: Optional[float] = None) -> None:
    """Waits until a drain waits no longer for the guard's work. Cut the work then, and release the guard."""
    await _wait(lambda done: guard._overdue(timeout, done))
