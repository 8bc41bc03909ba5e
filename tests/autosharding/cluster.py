"""An assigner, a distributor and the tasks of two jobs, as real processes on free ports of 127.0.0.1."""

import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any, NamedTuple

import grpc
from client import Client, watch
from harness import Cluster, Waiter

# Only a failure waits this long, in seconds.
DEADLINE = 300
TASKS = 4
LARGE_SLICES = 10_000
JOBS = ["small", "large"]


class Server(NamedTuple):
    name: str
    address: str


class ShardedJobs(Cluster):
    def __init__(self, program: str) -> None:
        super().__init__(program, Waiter(DEADLINE), "--timeout", f"{DEADLINE}s")
        self.token = self.env["MANDOLINE_TOKEN"] = secrets.token_hex(16)
        self.servers: list[Server] = []
        # The address of each task, by its name.
        self.addresses: dict[str, str] = {}

    def start_all(self) -> None:
        self.start_assigner("--autosharding")
        self.servers.append(Server("assigner", self.assigner))
        self.start_job("small", [])
        # Each home becomes a slice. Without homes, so many slices need hundreds of tasks.
        borders = [number * 2**64 // LARGE_SLICES for number in range(LARGE_SLICES + 1)]
        ranges = [f"{borders[number]:016x}..{borders[number + 1] - 1:016x}" for number in range(LARGE_SLICES)]
        self.start_job("large", [{"slice": one, "region": f"r{index % TASKS}"} for index, one in enumerate(ranges)])
        self.start_distributor()

    def start_distributor(self) -> None:
        port = self.free_port()
        address = f"127.0.0.1:{port}"
        options = ["--autosharding", "--listen", address, "--upstream", self.assigner, "--job", ",".join(JOBS)]
        self.start("distributor", "distributor", *options)
        self.servers.append(Server("distributor", address))
        self.until("the distributor is ready", lambda: self.is_ready(port))

    def start_job(self, job: str, homes: list[dict[str, str]]) -> None:
        """Returns when the job is frozen, each task has slices, and each slice has a task."""
        spec = {"name": job, "balance_every": "1s"}
        self.apply(spec)
        tasks = {f"{job}-{number}": self.listen() for number in range(TASKS)}
        self.addresses |= tasks
        lines = [f"{name}={address} region=r{index}\n" for index, (name, address) in enumerate(tasks.items())]
        (self.folder / f"{job}.txt").write_text("".join(lines))
        # The tasks are only sockets that accept nothing, so each health check stays in their queue.
        self.start(job, "agent", "--job", job, "--file", f"{job}.txt", "--every", "10s", "--within", "10s")

        def spread() -> bool:
            counts = [task["slices"] for task in self.mandoline("task", "list", job)]
            return len(counts) == TASKS and all(counts)

        self.until(f"each task of {job} has slices", spread)
        if homes:
            self.apply(spec | {"homes": homes})
            self.until("each home is a slice", lambda: len(self.settled(job)["slices"]) >= len(homes))
        self.mandoline("assignment", "freeze", job)

    def listen(self) -> str:
        listener = self.cleanup.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def settled(self, job: str) -> Any:
        """Returns the output of `assignment show` as soon as no slice is in transit."""
        shown: dict[str, Any] = {}

        def at_rest() -> bool:
            shown.update(self.mandoline("assignment", "show", job))
            return not any(one["transit"] for one in shown["slices"])

        self.until(f"no slice of {job} is in transit", at_rest)
        return shown

    def other_task(self, job: str, owners: list[str]) -> str:
        """Returns the name of a task that has none of these addresses."""
        return next(name for name, address in self.addresses.items() if name.startswith(job) and address not in owners)

    def watch(self, channel: grpc.Channel, job: str, generation: int = 0) -> AbstractContextManager[Client]:
        return watch(channel, job, self.token, DEADLINE, generation)

    def until(self, what: str, holds: Callable[[], object]) -> None:
        """No check ends a process, so a wait fails as soon as one has ended."""

        def is_done() -> object:
            for name, process in self.processes.items():
                assert process.poll() is None, f"the process {name} ended"
            return holds()

        super().until(what, is_done)


@contextmanager
def running(program: str) -> Iterator[ShardedJobs]:
    """Starts a cluster, and kills its processes at the end. An error gets the end of each log."""
    with closing(ShardedJobs(program)) as cluster:
        try:
            cluster.start_all()
            yield cluster
        except Exception as error:
            for name in cluster.processes:
                error.add_note(f"the end of {name}.log:\n{cluster.log(name)[-2000:]}")
            raise
