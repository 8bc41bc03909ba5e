"""Starts the real routers: Mandoline and its rivals."""

import asyncio
import importlib.util
import json
import re
import shutil
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from harness import fetch
from processes import ContestError, PortBlock, Processes
from server import TOKENS_PER_RENDERED_ID, Server
from wire import HOST

UNIT_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
# A probe that takes longer counts as "not ready", and the wait goes on.
PROBE_SECONDS = 5


@dataclass(frozen=True)
class Settings:
    program: str
    job: Path
    key: str
    speed: float


class Mandoline:
    """An assigner, an agent for each engine, and proxies."""

    def __init__(self, settings: Settings, processes: Processes, ports: PortBlock) -> None:
        self.settings, self.processes, self.ports = settings, processes, ports
        self.assigner = f"{HOST}:{ports.take()}"

    async def start(self, servers: list[Server], routers: int) -> list[int]:
        """Returns the ports of the proxies."""
        listen = ["--listen", self.assigner, "--peer-listen", f"{HOST}:{self.ports.take()}"]
        self.processes.spawn("assigner", self.settings.program, "assigner", "--init", "--data-dir", "data", *listen)
        await self.processes.until("the assigner answers", self.assigner_answers)
        await self.apply_job()
        for server in servers:
            self.start_agent(server)
        await self.wait_for_owners(servers)
        return await asyncio.gather(*(self.start_proxy(f"router-{number}") for number in range(routers)))

    async def assigner_answers(self) -> bool:
        return (await self.processes.run(self.command("task", "list"))).returncode == 0

    async def apply_job(self) -> None:
        """Reads the spec back before it scales the intervals, since the file may leave them at their defaults."""
        await self.call("job", "apply", "-", text=self.settings.job.read_text())
        spec = (await self.call("job", "get", "chat"))["spec"]
        for field in ("balance_every", "report_every"):
            parts = re.findall(r"([\d.]+)(ms|s|m|h)", spec[field])
            spec[field] = self.scaled(sum(float(number) * UNIT_SECONDS[unit] for number, unit in parts))
        await self.call("job", "apply", "-", text=json.dumps(spec))

    def start_agent(self, server: Server) -> None:
        # A closed port fails a check at once. The long timeout keeps a slow machine from failing a healthy engine.
        health = ["--health", "/health", "--every", self.scaled(1), "--within", "10s"]
        command = self.command("agent", "--job", "chat", "--for", server.url, "--name", server.name, *health)
        self.processes.spawn(f"agent-{server.name}", *command)

    async def stop_agent(self, server: Server) -> None:
        await self.processes.terminate(f"agent-{server.name}")

    async def start_proxy(self, name: str) -> int:
        port, admin = self.ports.take(), self.ports.take()
        listen = ["--listen", f"{HOST}:{port}", "--admin", f"{HOST}:{admin}"]
        self.processes.spawn(name, *self.command("proxy", "--job", "chat", "--key", self.settings.key, *listen))

        async def ready() -> bool:
            return await asyncio.to_thread(fetch, admin, "/readyz", PROBE_SECONDS) is not None

        await self.processes.until(f"{name} is ready", ready)
        return port

    async def wait_for_owners(self, servers: list[Server]) -> None:
        names = {server.name for server in servers}

        async def settled() -> bool:
            slices = (await self.call("assignment", "show", "chat"))["slices"]
            return {replica["task"] for one in slices for replica in one["replicas"]} == names

        await self.processes.until(f"exactly {', '.join(sorted(names))} have slices", settled)

    async def wait_for_task(self, server: Server) -> None:
        async def serving() -> bool:
            tasks = await self.call("task", "list", "chat")
            return any(task["name"] == server.name and task["phase"] == "serving" for task in tasks)

        await self.processes.until(f"{server.name} is a task", serving)

    async def call(self, *arguments: str, text: str = "") -> Any:
        result = await self.processes.run(self.command(*arguments, "--json"), text)
        if result.returncode:
            raise ContestError(f"`mandoline {' '.join(arguments)}` failed: {result.stderr}")
        return json.loads(result.stdout)

    def command(self, *arguments: str) -> list[str]:
        return [self.settings.program, *arguments, "--assigners", self.assigner]

    def scaled(self, seconds: float) -> str:
        """A job's spec allows no interval below 100 ms."""
        return f"{max(100, round(seconds * 1000 / self.settings.speed))}ms"


class Package(NamedTuple):
    name: str
    version: str
    subcommand: list[str]
    # The default time between two evictions from the prefix tree.
    eviction_seconds: int

    def command(self) -> list[str]:
        module = self.name.replace("-", "_")
        if importlib.util.find_spec(module):
            return [sys.executable, "-m", f"{module}.launch_router"]
        if program := shutil.which(self.name):
            return [str(Path(program).absolute()), *self.subcommand]
        raise ContestError(
            f"{self.name} is missing: run `pip install {self.name}=={self.version}` and put its program on PATH, "
            "or choose other contenders with --only"
        )


class Rival(NamedTuple):
    package: Package
    options: str

    async def start(self, processes: Processes, ports: PortBlock, servers: list[Server], speed: float, name: str) -> int:
        """Returns the port of the router."""
        port = ports.take()
        options = (
            f"{self.options} --host {HOST} --port {port} --prometheus-host {HOST} --prometheus-port {ports.take()} "
            f"--eviction-interval-secs {max(1, round(self.package.eviction_seconds / speed))} "
            "--worker-startup-check-interval 1 --log-level error --worker-urls"
        )
        processes.spawn(name, *self.package.command(), *options.split(), *(server.url for server in servers))
        await processes.until(f"{name} has all engines", partial(has_workers, port, len(servers)))
        return port


async def has_workers(port: int, count: int) -> bool:
    body = await asyncio.to_thread(fetch, port, "/readiness", PROBE_SECONDS)
    return body is not None and json.loads(body)["healthy_workers"] == count


VLLM = Package("vllm-router", "0.1.17", [], 120)
SGLANG = Package("sglang-router", "0.3.2", ["launch"], 60)
RIVALS = {
    "round-robin": Rival(VLLM, "--policy round_robin"),
    "ring": Rival(VLLM, "--policy consistent_hash"),
    # The tree holds rendered ids, so this size stands for as many tokens as the default does with a real engine.
    "vllm-cache-aware": Rival(VLLM, f"--policy cache_aware --max-tree-size {2**25 // TOKENS_PER_RENDERED_ID}"),
    "vllm-sticky": Rival(VLLM, "--policy sticky_least_loaded"),
    "sglang-cache-aware": Rival(SGLANG, "--policy cache_aware"),
    # By default a new session gets a random engine, which is no better than the ring.
    "sglang-manual": Rival(SGLANG, "--policy manual --assignment-mode min_load"),
}
