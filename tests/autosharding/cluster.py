"""An assigner, a distributor and the tasks of two jobs, as real processes on free ports of 127.0.0.1."""

import json
import os
import secrets
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from client import Client, watch

# Only a failure waits this long, in seconds.
DEADLINE = 300
TASKS = 4
LARGE_SLICES = 10_000
JOBS = ["small", "large"]


class Server(NamedTuple):
    name: str
    address: str
    pid: int


class ShardedJobs:
    def __init__(self, program: str, folder: Path, cleanup: ExitStack) -> None:
        self.program, self.folder, self.cleanup = program, folder, cleanup
        self.token = secrets.token_hex(16)
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("MANDOLINE_")}
        self.env["MANDOLINE_TOKEN"] = self.token
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.servers: list[Server] = []
        # The address of each task, by its name.
        self.addresses: dict[str, str] = {}

    def start(self) -> None:
        assigner = self.start_server("assigner", "--init", "--peer-listen", self.reserve_address())
        self.env["MANDOLINE_ASSIGNERS"] = assigner.address
        self.start_job("small", [])
        # Each home becomes a slice. Without homes, so many slices need hundreds of tasks.
        borders = [number * 2**64 // LARGE_SLICES for number in range(LARGE_SLICES + 1)]
        ranges = [f"{borders[number]:016x}..{borders[number + 1] - 1:016x}" for number in range(LARGE_SLICES)]
        self.start_job("large", [{"slice": one, "region": f"r{index % TASKS}"} for index, one in enumerate(ranges)])
        self.start_server("distributor", "--upstream", assigner.address, "--job", ",".join(JOBS))

    def start_server(self, name: str, *options: str) -> Server:
        address = self.reserve_address()
        pid = self.spawn(name, name, "--autosharding", "--listen", address, *options)
        self.wait(f"the {name} is ready", lambda: is_ready(address))
        self.servers.append(Server(name, address, pid))
        return self.servers[-1]

    def start_job(self, job: str, homes: list[dict[str, str]]) -> None:
        """Returns when the job is frozen, each task has slices, and each slice has a task."""
        spec = {"name": job, "balance_every": "1s"}
        self.apply(spec)
        tasks = {f"{job}-{number}": self.reserve_address(listen=True) for number in range(TASKS)}
        self.addresses |= tasks
        lines = [f"{name}={address} region=r{index}\n" for index, (name, address) in enumerate(tasks.items())]
        (self.folder / f"{job}.txt").write_text("".join(lines))
        # The tasks are only sockets that accept nothing, so each health check stays in their queue.
        self.spawn(job, "agent", "--job", job, "--file", f"{job}.txt", "--every", "10s", "--within", "10s")

        def spread() -> bool:
            counts = [task["slices"] for task in self.mandoline("task", "list", job)]
            return len(counts) == TASKS and all(counts)

        self.wait(f"each task of {job} has slices", spread)
        if homes:
            self.apply(spec | {"homes": homes})
            self.wait("each home is a slice", lambda: len(self.settled(job)["slices"]) >= len(homes))
        self.mandoline("assignment", "freeze", job)

    def apply(self, spec: object) -> None:
        (self.folder / "job.json").write_text(json.dumps(spec))
        self.mandoline("job", "apply", "job.json")

    def settled(self, job: str) -> Any:
        """Returns the output of `assignment show` as soon as no slice is in transit."""
        shown: dict[str, Any] = {}

        def at_rest() -> bool:
            shown.update(self.mandoline("assignment", "show", job))
            return not any(one["transit"] for one in shown["slices"])

        self.wait(f"no slice of {job} is in transit", at_rest)
        return shown

    def other_task(self, job: str, owners: list[str]) -> str:
        """Returns the name of a task that has none of these addresses."""
        return next(name for name, address in self.addresses.items() if name.startswith(job) and address not in owners)

    def watch(self, channel: grpc.Channel, job: str, generation: int = 0) -> AbstractContextManager[Client]:
        return watch(channel, job, self.token, DEADLINE, generation)

    def mandoline(self, *arguments: str) -> Any:
        command = [self.program, *arguments, "-o", "json", "--timeout", f"{DEADLINE}s"]
        result = subprocess.run(command, cwd=self.folder, env=self.env, capture_output=True, text=True, check=False)
        assert result.returncode == 0, f"{command}: {result.stderr}"
        return json.loads(result.stdout)

    def reserve_address(self, listen: bool = False) -> str:
        """A socket holds the port until the end. If that socket does not listen, a server can use the port."""
        holder = self.cleanup.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        if listen:
            holder.listen(1024)
        return f"127.0.0.1:{holder.getsockname()[1]}"

    def spawn(self, name: str, *arguments: str) -> int:
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                [self.program, *arguments],
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        self.processes[name] = process
        return process.pid

    def wait(self, what: str, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + DEADLINE
        while not holds():
            for name, process in self.processes.items():
                assert process.poll() is None, f"the process {name} ended"
            assert time.monotonic() < deadline, f"timed out waiting until {what}"
            time.sleep(0.1)


def is_ready(address: str) -> bool:
    with closing(HTTPConnection(address, timeout=DEADLINE)) as connection:
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except ConnectionError:
            return False


@contextmanager
def running(program: str) -> Iterator[ShardedJobs]:
    """Starts a cluster, and kills its processes at the end. An error gets the end of each log."""
    with tempfile.TemporaryDirectory(prefix="mandoline-autosharding-") as folder, ExitStack() as cleanup:
        cluster = ShardedJobs(program, Path(folder), cleanup)
        try:
            cluster.start()
            yield cluster
        except Exception as error:
            for log in Path(folder).glob("*.log"):
                error.add_note(f"the end of {log.name}:\n{log.read_text(errors='replace')[-2000:]}")
            raise
