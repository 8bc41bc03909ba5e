"""A cluster with a job, a server for its tasks, and HTTP load."""

from collections.abc import Sequence
from pathlib import Path
from random import Random

from harness import Cluster, Waiter, fetch
from measure import TIMEOUT_SECONDS, run

HERE = Path(__file__).resolve().parent
JOB = "shop"
KEYS = [f"customer-{Random(number).getrandbits(40):x}" for number in range(300)]


class Bench(Cluster):
    def __init__(self, program: str, consistency: str = "affinity") -> None:
        super().__init__(program, Waiter(TIMEOUT_SECONDS, poll_seconds=0.2))
        self.start_assigner()
        self.apply({"name": JOB, "consistency": consistency})

    def start_tasks(self, count: int) -> None:
        """One server stands for all tasks, each at an address of its own on loopback."""
        self.server_port = self.free_port()
        self.spawn("server", "node", str(HERE / "server.mjs"), "0.0.0.0", str(self.server_port))
        until_listening(self, self.server_port)
        self.addresses = [f"127.0.1.{n + 1}:{self.server_port}" for n in range(count)]
        self.write("tasks", "".join(f"task-{n}={address}\n" for n, address in enumerate(self.addresses)))
        self.start("agent", "agent", "--job", JOB, "--file", "tasks")
        self.until_tasks_have_slices(count)

    def register_tasks(self, count: int) -> None:
        """These tasks have no servers."""
        # With the default of 1 s, the leader takes the tasks for lost whenever a busy machine delays their process.
        self.apply({"name": JOB, "heartbeat": "10s"})
        self.spawn("tasks", "node", str(HERE / "tasks.mjs"), self.assigner, JOB, str(count))
        self.until_tasks_have_slices(count)

    def until_tasks_have_slices(self, count: int) -> None:
        self.until(
            f"{count} tasks have slices",
            lambda: sum(task["slices"] > 0 for task in self.mandoline("task", "list", JOB)) == count,
        )

    def write(self, name: str, text: str) -> str:
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def load(self, url: str, size: int, upload: int = 0, cookie: str = "", keys: Sequence[str] = KEYS) -> int:
        """Asks for responses of `size` bytes for a second, and returns their number."""
        # Large bodies get few connections, because the transfers that the end cuts off are not counted.
        connections = 24 if max(size, upload) < 1 << 20 else 2
        wrk = ["wrk", "-t1", f"-c{connections}", "-d1s", "-s", str(HERE / "load.lua"), url]
        report = run(self, *wrk, "--", str(size), str(upload), cookie, *keys).output
        responses, received, errors = map(int, report.splitlines()[-1].split())
        assert responses > 0 and received >= responses * size and errors == 0, report
        return responses


def until_listening(cluster: Cluster, port: int) -> None:
    cluster.until(f"port {port} is open", lambda: run(cluster, "ss", "-Hltn", f"sport = {port}").output)


def served(port: int) -> int:
    """Returns the number of requests that server.mjs has served at this port."""
    return int(fetch(port, "/served", TIMEOUT_SECONDS) or "")
