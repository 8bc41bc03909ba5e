"""The child processes and the ports of one contender."""

import asyncio
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable

import harness
from wire import HOST

# The Rust tests use the ports from 18432.
PORTS = range(12000, 15000)
# Nine engines, an assigner with two ports, and five routers with two ports each fit in here.
PORTS_PER_CONTENDER = 25
# In real seconds. Dozens of routers may start at once on a busy machine.
DEADLINE_SECONDS = 90


class ContestError(Exception):
    """The contest cannot go on. The text is for the user."""


class PortBlock:
    """Free ports in a row. The first one stays bound, so that another contest skips the block."""

    def __init__(self) -> None:
        for first in PORTS[::PORTS_PER_CONTENDER]:
            try:
                self.lock = socket.create_server((HOST, first))
                for port in range(first + 1, first + PORTS_PER_CONTENDER):
                    socket.create_server((HOST, port)).close()
            except OSError:
                continue
            self.free = list(range(first + 1, first + PORTS_PER_CONTENDER))
            return
        raise ContestError(f"too few ports from {PORTS[0]} to {PORTS[-1]} are free")

    def take(self) -> int:
        return self.free.pop(0)


class Processes(harness.Processes):
    def __init__(self) -> None:
        super().__init__()
        # The user's settings must not change a contender, nor send its requests through an HTTP proxy.
        self.env = {
            name: value
            for name, value in self.env.items()
            if not name.startswith("VLLM_ROUTER_") and not name.lower().endswith("_proxy")
        }

    async def run(self, command: list[str], text: str = "") -> subprocess.CompletedProcess[str]:
        return await asyncio.to_thread(
            subprocess.run, command, input=text, capture_output=True, text=True, env=self.env, check=False
        )

    async def terminate(self, name: str) -> None:
        child = self.processes[name]
        child.terminate()
        try:
            await asyncio.to_thread(child.wait, DEADLINE_SECONDS)
        except subprocess.TimeoutExpired:
            raise ContestError(f"{name} did not end after SIGTERM") from None
        del self.processes[name]

    def check_alive(self) -> None:
        for name, child in self.processes.items():
            if child.poll() is not None:
                raise ContestError(f"{name} ended with exit code {child.returncode}:\n{self.log(name)[-2000:]}")

    def cpu_seconds(self, prefix: str) -> float:
        """The user and system time of the children with this prefix in their names."""
        return sum(harness.cpu_seconds(child.pid) for name, child in self.processes.items() if name.startswith(prefix))

    async def until(self, what: str, holds: Callable[[], Awaitable[bool]]) -> None:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not await holds():
            self.check_alive()
            if time.monotonic() > deadline:
                raise ContestError(f"timed out waiting until {what}")
            await asyncio.sleep(0.1)
