"""An assigner, and jobs with gates and proxies. All of it ends with the process namespace of `run`."""

import itertools
import json
import os
import shlex
import subprocess
import threading
from pathlib import Path

from harness import Waiter, request, start_process

HERE = Path(__file__).resolve().parent
# Only a test that hangs reaches this limit.
TIMEOUT_SECONDS = 120
# The network is the test's own, and the system gives out higher ports.
PORTS = itertools.count(10_000)
until = Waiter(TIMEOUT_SECONDS).until


def ask(port: int, path: str, method: str = "GET") -> tuple[int, str]:
    """Names the only host that the Django site allows."""
    return request(port, method, path, TIMEOUT_SECONDS, {"host": "shop.example"})


def mandoline(line: str, text: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(["mandoline", *shlex.split(line)], input=text, capture_output=True, text=True, check=False)


class Process:
    """A command of Mandoline. Its log has the name of the case, and all its processes inherit its port as a mark."""

    def __init__(self, line: str, port: int, folder: str = ".", stdin: int = subprocess.DEVNULL, **more: str) -> None:
        self.port = port
        self.path = Path(os.environ["TMPDIR"]) / f"{threading.current_thread().name}-{port}.log"
        environment = os.environ | more | {"STARTED_BY": str(port)}
        self.process = start_process(["mandoline", *shlex.split(line)], self.path, HERE / folder, environment, stdin)

    def log(self) -> str:
        return self.path.read_text()

    def until_logged(self, text: str, times: int = 1) -> None:
        until(f"{text!r} in {self.path.name}", lambda: self.log().count(text) >= times)

    def processes(self) -> list[int]:
        """Returns those that still run, with the command's own."""

        def is_marked(folder: Path) -> bool:
            try:
                return f"STARTED_BY={self.port}".encode() in (folder / "environ").read_bytes().split(b"\0")
            except OSError:
                return False

        return sorted(int(folder.name) for folder in Path("/proc").glob("[0-9]*") if is_marked(folder))

    def stop(self) -> None:
        self.process.terminate()
        assert self.process.wait(TIMEOUT_SECONDS) == 0, self.log()
        assert not self.processes()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        until("the server's processes to end", lambda: not self.processes())


class Job:
    def __init__(self, name: str, spec: str = "consistency: exclusive") -> None:
        self.name = name
        until("the job", lambda: mandoline("job apply -", f"{{name: {name}, {spec}}}").returncode == 0)

    def gate(
        self, task: str, line: str, folder: str = "python", stdin: int = subprocess.DEVNULL, **more: str
    ) -> Process:
        """`line` has the gate's further options, and its command."""
        port = next(PORTS)
        agent = f"agent --job {self.name} --name {task} --gate 127.0.0.1:{port} --every 200ms {line}"
        return Process(agent, port, folder, stdin, **more)

    def proxy(self, key: str = "path:0") -> Process:
        port, admin = next(PORTS), next(PORTS)
        proxy = Process(
            f"proxy --job {self.name} --key {key} --listen 127.0.0.1:{port} --admin 127.0.0.1:{admin}", port
        )
        until("the proxy", lambda: ask(admin, "/readyz")[0] == 200)
        return proxy

    def until_spread(self, tasks: int) -> None:
        def serving() -> int:
            return sum(task["slices"] > 0 for task in json.loads(mandoline(f"task list {self.name} --json").stdout))

        until(f"{tasks} tasks with keys", lambda: serving() == tasks)

    def drain(self, task: str) -> None:
        drained = mandoline(f"task drain {task} --job {self.name} --wait")
        assert drained.returncode == 0, drained
