"""The child processes and the ports of one contender."""

import asyncio
import os
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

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


class Processes:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.children: dict[str, subprocess.Popen[bytes]] = {}
        # The user's settings must not change a contender, nor send its requests through an HTTP proxy.
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("MANDOLINE_", "VLLM_ROUTER_")) and not name.lower().endswith("_proxy")
        }

    def start(self, name: str, command: list[str]) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            self.children[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.folder, env=self.environment
            )

    async def run(self, command: list[str], text: str = "") -> subprocess.CompletedProcess[str]:
        return await asyncio.to_thread(
            subprocess.run, command, input=text, capture_output=True, text=True, env=self.environment, check=False
        )

    async def terminate(self, name: str) -> None:
        child = self.children[name]
        child.terminate()
        try:
            await asyncio.to_thread(child.wait, DEADLINE_SECONDS)
        except subprocess.TimeoutExpired:
            raise ContestError(f"{name} did not end after SIGTERM") from None
        del self.children[name]

    def kill_all(self) -> None:
        for child in self.children.values():
            child.kill()
            child.wait()

    def check_alive(self) -> None:
        for name, child in self.children.items():
            if child.poll() is not None:
                log = (self.folder / f"{name}.log").read_text(errors="replace")
                raise ContestError(f"{name} ended with exit code {child.returncode}:\n{log[-2000:]}")

    def cpu_seconds(self, prefix: str) -> float:
        """The user and system time of the children with this prefix in their names."""
        pids = [child.pid for name, child in self.children.items() if name.startswith(prefix)]
        stats = (Path(f"/proc/{pid}/stat").read_text() for pid in pids)
        return sum(int(ticks) for stat in stats for ticks in stat.rpartition(")")[2].split()[11:13]) / os.sysconf("SC_CLK_TCK")

    async def until(self, what: str, holds: Callable[[], Awaitable[bool]]) -> None:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not await holds():
            self.check_alive()
            if time.monotonic() > deadline:
                raise ContestError(f"timed out waiting until {what}")
            await asyncio.sleep(0.1)
