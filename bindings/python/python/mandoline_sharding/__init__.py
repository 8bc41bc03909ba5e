"""Finds the task that owns a key, in a microsecond, and tells a task which keys it owns.

Callers use a `Clerk` to find the owner of a key. Tasks use a `Slicelet` to check that they own a key, and to report
their load. Both follow the assigners' decisions, and keep using the last one while no assigner can be reached::

    clerk = mandoline_sharding.Clerk("kv", ["127.0.0.1:7400"])
    clerk.ready(timeout=5)
    target = clerk.route("user-42")
    print(target.task, "serves it at", target.address)

Several threads may use the same object. Calls that wait let other threads run, and handle Ctrl-C.
`mandoline_sharding.aio` has the same classes for asyncio. Start them after a fork, not before: see README.md.
"""

from __future__ import annotations

import atexit
import os
from typing import Any, NamedTuple, Optional, Union

from . import _mandoline
from ._errors import (
    ConfigError,
    InTransit,
    MandolineError,
    NoLease,
    NoTask,
    NotOwner,
    NotReady,
    TimedOut,
)
from ._mandoline import Generation, Owner, Slice, Target, grouped_slice_key, slice_key

__all__ = [
    "Clerk",
    "ClerkState",
    "ConfigError",
    "Generation",
    "Guard",
    "InTransit",
    "MandolineError",
    "NoLease",
    "NoTask",
    "NotOwner",
    "NotReady",
    "Owner",
    "Slice",
    "Slicelet",
    "SliceletState",
    "Target",
    "TimedOut",
    "grouped_slice_key",
    "leaving",
    "lost",
    "overdue",
    "slice_key",
]

Key = Union[bytes, str]
Guard = _mandoline.Guard

# Running callbacks end before the interpreter does, and no new ones begin.
atexit.register(_mandoline._end_calls)
os.register_at_fork(after_in_child=_mandoline._forget_calls)


class ClerkState(NamedTuple):
    """The state of a clerk's sources."""

    #: `empty`: no assignment is known yet; `live`: a source sends changes; `stale`: no source answers, and lookups use
    #: the last assignment.
    state: str
    #: How long it has been in this state, in seconds.
    lasting: float
    #: The last error.
    why: Optional[str]


class SliceletState(NamedTuple):
    """The state of a task's session."""

    #: `attached`; `alone`: without a connection, and serving by the last assignment; `stopped`.
    state: str
    #: The number of the session, while attached.
    session: Optional[int]
    #: The problem, while alone.
    why: Optional[str]


class Clerk(_mandoline.Clerk):
    """Finds the owner of every key of a job.

    `sources` are assigners, in any order: a list, or a text such as `"a:7400,b:7400"`. While none of them answers, the
    clerk asks `peers` (slicelets, proxies). It keeps the last assignment in the file `cache`, so a program can start
    while none of them answers. `token` is the cluster's token. `token_file` is a file with it, which is read again while
    the program runs, so the token can change without a restart. `ca` is the PEM of the authority that signs the
    cluster's certificates. Raises `ConfigError`.
    """

    def ready(self, timeout: Optional[float] = None) -> Generation:
        """Waits until an assignment is known, even an old one. Raises `TimedOut`."""
        result: Generation = self._ready(timeout)
        return result

    def wait_for(
        self, generation: Union[Generation, str], timeout: Optional[float] = 5.0
    ) -> Generation:
        """Waits for this generation or a later one, such as one from a task's answer. Raises `TimedOut`."""
        result: Generation = self._wait_for(generation, timeout)
        return result

    def wait_moved(
        self, key: Key, generation: Union[Generation, str], timeout: Optional[float] = 5.0
    ) -> Target:
        """Waits until the key's slice has moved, and returns the new task. `generation` is from the old task's 503."""
        result: Target = self._wait_moved(slice_key(key), generation, timeout)
        return result

    @property
    def state(self) -> ClerkState:
        """The state of the clerk's sources."""
        return ClerkState(*self._state())


class Slicelet(_mandoline.Slicelet):
    """The slices that a task owns.

    `job` and `task` are names, and `address` is the task's own address. `token`, `token_file` and `ca` are as for a
    `Clerk`. Raises `ConfigError`.

    These callbacks get slices:

    - `on_added`: slices that the task gets. It owns them once the call returns.
    - `on_removed`: slices that the task has lost.
    - `on_prepare`: a slice that is about to move to this task.
    - `on_release`: a slice of an exclusive job that is about to leave. No request is using it any more.
    - `on_resume`: a released slice that stays after all.

    They run on the session's thread, one at a time. Python prints their exceptions.

    With `finish_within`, a task of an exclusive job has that many seconds to finish its work before a key moves. Keys
    without a guard move at once, and a key with one is served until it has none. `on_finish` then gets a list of slices
    to store, and several calls may run at once. It returns `None`, or the keys or slice keys that are still busy.
    These stay and are tried again, as all keys do after an exception.
    """

    def ready(self, timeout: Optional[float] = None) -> Generation:
        """Waits until the task is registered and has its assignment.

        Raises `NotReady` if the leader refuses the task, and `TimedOut`.
        """
        result: Generation = self._ready(timeout)
        return result

    def shutdown(self) -> int:
        """Drains the task: serves until all slices have moved to other tasks, or `grace` is over. Call it on SIGTERM.

        Returns the number of slices that the task still owned; 0 means that all have moved.
        """
        result: int = self._shutdown()
        return result

    @property
    def state(self) -> SliceletState:
        """The state of the task's session."""
        return SliceletState(*self._state())

    def __enter__(self) -> Slicelet:
        return self

    def __exit__(self, *_error: Any) -> None:
        self.shutdown()


def lost(guard: Guard, timeout: Optional[float] = None) -> None:
    """Waits until the task no longer owns the guard's key, or has released the guard. Raises `TimedOut`."""
    guard._lost(timeout)


def leaving(guard: Guard, timeout: Optional[float] = None) -> None:
    """Waits until the guard's key is leaving this task. A socket then closes, and releases its guard."""
    guard._leaving(timeout)


def overdue(guard: Guard, timeout: Optional[float] = None) -> None:
    """Waits until a drain waits no longer for the guard's work. Cut the work then, and release the guard."""
    guard._overdue(timeout)
