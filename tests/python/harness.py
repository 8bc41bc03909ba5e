"""Child processes, waits and a cluster for the tests in Python. Like the Python package, it must work with 3.10."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

REPOSITORY = Path(__file__).resolve().parents[2]
T = TypeVar("T")


class Waiter(NamedTuple):
    """Each suite chooses its own timeout, which only a failure reaches."""

    timeout_seconds: float
    poll_seconds: float = 0.1

    def until(self, what: str, holds: Callable[[], T | None]) -> T:
        """Returns the first result of `holds` that is true."""
        deadline = time.monotonic() + self.timeout_seconds
        while not (found := holds()):
            assert time.monotonic() < deadline, f"timed out after {self.timeout_seconds} s: {what}"
            time.sleep(self.poll_seconds)
        return found


class Processes:
    """Child processes with their logs in a temporary folder. `close` kills them and removes the folder."""

    def __init__(self) -> None:
        self.cleanup = ExitStack()
        self.folder = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="mandoline-")))
        self.env = clean_environment()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def spawn(self, name: str, *command: str) -> subprocess.Popen[bytes]:
        process = self.processes[name] = start_process(command, self.folder / f"{name}.log", self.folder, self.env)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def close(self) -> None:
        self.cleanup.close()


class Cluster(Processes):
    """One assigner on 127.0.0.1, and the command line. All child processes find the assigner by their environment."""

    def __init__(self, program: str, waiter: Waiter, *cli_options: str) -> None:
        super().__init__()
        self.program, self.waiter, self.cli_options = program, waiter, cli_options
        self.assigner_port, self.peer_port = self.free_port(), self.free_port()
        self.assigner = self.env["MANDOLINE_ASSIGNERS"] = f"127.0.0.1:{self.assigner_port}"

    def start_assigner(self, *options: str) -> None:
        """Founds the cluster. A later call starts the assigner again, with its data."""
        init = [] if "assigner" in self.processes else ["--init"]
        listen = ["--listen", self.assigner, "--peer-listen", f"127.0.0.1:{self.peer_port}"]
        self.start("assigner", "assigner", *init, "--data-dir", "data", *listen, *options)
        self.until("the assigner is ready", self.assigner_is_ready)

    def start_proxy(self, port: int, *options: str) -> int:
        """Starts a proxy at this port, and waits until it is ready. Returns its admin port."""
        admin = self.free_port()
        self.start("proxy", "proxy", "--listen", f"127.0.0.1:{port}", "--admin", f"127.0.0.1:{admin}", *options)
        self.until("the proxy is ready", lambda: self.is_ready(admin))
        return admin

    def assigner_is_ready(self) -> bool:
        return self.is_ready(self.assigner_port)

    def is_ready(self, port: int) -> bool:
        return fetch(port, "/readyz", self.waiter.timeout_seconds) is not None

    def start(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts a command of Mandoline in the background."""
        return self.spawn(name, self.program, *arguments)

    def apply(self, spec: object) -> None:
        self.mandoline("job", "apply", "-", text=json.dumps(spec))

    def mandoline(self, *arguments: str, text: str = "") -> Any:
        return run_json([self.program, *arguments, *self.cli_options], self.env, self.waiter.timeout_seconds, text)

    def until(self, what: str, holds: Callable[[], object]) -> None:
        self.waiter.until(what, holds)

    def free_port(self) -> int:
        """On Linux, a socket holds the port until the end. It does not listen, so a server can still use the port."""
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", 0))
            if sys.platform == "linux":
                self.cleanup.enter_context(probe.dup())
            return int(probe.getsockname()[1])


def clean_environment() -> dict[str, str]:
    """The user's settings must not change a test."""
    return {name: value for name, value in os.environ.items() if not name.startswith("MANDOLINE_")}


def start_process(
    command: Sequence[str], log: Path, folder: Path, env: Mapping[str, str], stdin: int = subprocess.DEVNULL
) -> subprocess.Popen[bytes]:
    """Starts a command in `folder`, and appends its output to `log`. The caller must end the process."""
    with log.open("ab") as output:
        return subprocess.Popen(command, cwd=folder, env=env, stdin=stdin, stdout=output, stderr=output)


def run_json(command: list[str], env: Mapping[str, str], timeout_seconds: float, text: str = "") -> Any:
    """Runs a command of Mandoline with `text` as its input, checks that it succeeds, and returns its output."""
    command = [*command, "-o", "json"]
    ended = subprocess.run(
        command, env=env, input=text, capture_output=True, text=True, timeout=timeout_seconds, check=False
    )
    assert ended.returncode == 0, f"{command}: {ended.stderr}"
    return json.loads(ended.stdout)


def request(
    port: int, method: str, path: str, timeout_seconds: float, headers: Mapping[str, str] | None = None
) -> tuple[int, str]:
    """Returns the status and the body of the response. The status is 0 if there is no response."""
    connection = HTTPConnection("127.0.0.1", port, timeout=timeout_seconds)
    with suppress(OSError, HTTPException), closing(connection):
        connection.request(method, path, headers=headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()
    return 0, ""


def fetch(port: int, path: str, timeout_seconds: float) -> str | None:
    """Returns the text of a page, if its status is 200."""
    status, text = request(port, "GET", path, timeout_seconds)
    return text if status == 200 else None


def cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def enter_namespaces() -> Path:
    """Runs this script again, as the first process of new namespaces, so that no child process outlives it.

    Only the second run returns, with a temporary folder. The first run removes that folder, because it does not see
    the mounts of the second.
    """
    if os.getpid() == 1:
        return Path(os.environ["TMPDIR"])
    user = ["--map-root-user"] if os.getuid() else []
    unshare = ["unshare", *user, "--net", "--mount-proc", "--pid", "--kill-child", sys.executable, *sys.argv]
    with tempfile.TemporaryDirectory() as scratch:
        sys.exit(subprocess.run(unshare, env=os.environ | {"TMPDIR": scratch}, check=False).returncode)
