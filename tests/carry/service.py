"""A job of counters behind gates with `--carry`, at default settings, and clients that check each answer."""

import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from threading import Event

from harness import Cluster, Waiter, fetch

HERE = Path(__file__).resolve().parent
SERVERS = {"node": ["node", str(HERE / "counter.mjs")], "python": [sys.executable, str(HERE / "counter.py")]}
CLIENTS = 4


class Service(Cluster):
    def __init__(self, program: str, key: str = "path:0") -> None:
        super().__init__(program, Waiter(timeout_seconds=300))
        self.key = key
        self.gates: dict[str, str] = {}
        self.admin_ports: dict[str, int] = {}
        self.start_assigner()
        self.apply({"name": "counters", "consistency": "exclusive"})
        self.port = self.free_port()
        self.start_proxy(self.port, "--job", "counters", "--key", key, "--new-key")

    def start_gate(self, name: str, command: list[str] | None = None) -> None:
        """Without a command, the name of a gate begins with the language of its server."""
        admin = self.admin_ports[name] = self.free_port()
        address = self.gates[name] = f"127.0.0.1:{self.free_port()}"
        options = ["--job", "counters", "--name", name, "--key", self.key, "--hook", "/_keys"]
        options += ["--gate", address, "--admin", f"127.0.0.1:{admin}", "--carry"]
        self.start(name, "agent", *options, "--", *(command or SERVERS[name[:-2]]))
        self.until(f"{name} is ready", lambda: self.is_ready(admin))

    def reload(self, *names: str) -> list[int]:
        """Reloads gates at the same time, and returns the exit codes."""
        return [command.wait() for command in [self.start("reload", "reload", self.gates[name]) for name in names]]

    def stop_gate(self, name: str) -> int:
        self.processes[name].send_signal(signal.SIGTERM)
        return self.processes[name].wait()

    def drain(self, name: str) -> float:
        """Returns the seconds until the task has no slice left."""
        began = time.monotonic()
        self.mandoline("task", "drain", name)
        self.until(f"{name} is drained", lambda: self.slices(name) == 0)
        return time.monotonic() - began

    def metric(self, gate: str, name: str) -> int:
        page = fetch(self.admin_ports[gate], "/metrics", self.waiter.timeout_seconds) or ""
        return int(re.findall(rf"(?m)^mandoline_agent_{name}_total\S* (\d+)", page)[0])

    def incidents(self, name: str) -> int:
        page = fetch(self.assigner_port, "/metrics", self.waiter.timeout_seconds) or ""
        return int(re.findall(rf"(?m)^mandoline_assigner_job_{name}\S* (\d+)", page)[0])

    def slices(self, name: str) -> int:
        slices = self.mandoline("assignment", "show", "counters")["slices"]
        return sum(replica["task"] == name for one in slices for replica in one["replicas"])


@dataclass
class History:
    """What the one client of a key has seen."""

    state_ids: list[str] = field(default_factory=list)
    count: int = 0
    # The requests without an answer since the last answer. Each may have counted.
    doubts: int = 0

    def judge(self, state_id: str, count: int) -> str:
        if state_id not in self.state_ids:
            verdict = "empty" if self.state_ids else "right"
            self.state_ids.append(state_id)
        elif state_id != self.state_ids[-1] or count <= self.count:
            verdict = "older"
        else:
            verdict = "right" if count <= self.count + self.doubts + 1 else "repeated"
        self.count, self.doubts = count, 0
        return verdict


class Clients:
    def __init__(self, port: int, keys: int, key_bytes: int = 0) -> None:
        self.port, self.key_bytes = port, key_bytes
        self.histories = [History() for _ in range(keys)]
        self.verdicts: list[str] = []

    def visit_all(self) -> None:
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(self.visit_share, range(CLIENTS), [Event()] * CLIENTS))

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Visits all keys before and after the block, and in rounds meanwhile."""
        self.visit_all()
        stop = Event()

        def visit_in_rounds(client: int) -> None:
            while not stop.is_set():
                self.visit_share(client, stop)

        with ThreadPoolExecutor(CLIENTS) as pool:
            running = pool.map(visit_in_rounds, range(CLIENTS))
            try:
                yield
            finally:
                stop.set()
            list(running)
        self.visit_all()

    def visit_share(self, client: int, stop: Event) -> None:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=120)
        for key in range(client, len(self.histories), CLIENTS):
            if stop.is_set():
                break
            connection.request("POST", f"/k{key}/{self.key_bytes}")
            response = connection.getresponse()
            state_id, _, count = response.read().decode().partition(" ")
            if response.status == 200:
                self.verdicts.append(self.histories[key].judge(state_id, int(count)))
            else:
                self.histories[key].doubts += 1
                self.verdicts.append("failed")
        connection.close()

    def time_passes(self, key: int, stop: Event) -> list[float]:
        """Keeps asking for a key. Returns the seconds of each request that was the first at a new server."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=120)
        waits: dict[str, float] = {}
        while not stop.wait(0.005):
            began = time.monotonic()
            connection.request("POST", f"/k{key}/{self.key_bytes}")
            response = connection.getresponse()
            state_id, count = response.read().decode().split()
            waits.setdefault(response.headers["since"], time.monotonic() - began)
            self.verdicts.append(self.histories[key].judge(state_id, int(count)))
        connection.close()
        return list(waits.values())[1:]

    def summary(self) -> dict[str, int]:
        return dict(Counter(self.verdicts))
