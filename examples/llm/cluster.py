"""The processes of the example: an assigner, two llama.cpp servers with an agent each, and two proxies."""

import json
import os
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

HERE = Path(__file__).resolve().parent
SERVERS = ["server-1", "server-2"]
PROXIES = ["proxy-1", "proxy-2"]
# Each name gets one port, counted from the port base.
PORT_NAMES = ["assigner", "peers", *SERVERS, *PROXIES, *(f"{proxy}-admin" for proxy in PROXIES)]
STOP_SIGNALS = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]


class Cluster:
    """The folder, ports and processes of one run."""

    def __init__(self, folder: Path, port_base: int, echo: bool) -> None:
        self.folder = folder
        self.echo = echo
        self.programs = {"mandoline": find_mandoline(), "llama-server": find_llama_server()}
        self.ports = {name: check_port(port) for port, name in enumerate(PORT_NAMES, port_base)}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("MANDOLINE_")}
        self.env["MANDOLINE_ASSIGNERS"] = self.address("assigner")

    def start(self, model: Path | None, job: Path = HERE / "job.yaml") -> None:
        if model:
            # The two servers share the cores. A model's full context may not fit into memory twice.
            threads = max(1, (os.cpu_count() or 1) // 4)
            model_options = f"--model {shlex.quote(str(model.absolute()))} --threads {threads} --ctx-size 8192"
        else:
            write_tiny_model(self.folder / "tiny.gguf")
            model_options = "--model tiny.gguf --threads 1"

        self.show(f"export MANDOLINE_ASSIGNERS={self.address('assigner')}")
        self.spawn(
            "assigner",
            f"mandoline assigner --init --listen {self.address('assigner')} --peer-listen {self.address('peers')}",
        )
        self.wait_until("the assigner", lambda: fetch(self.ports["assigner"], "/readyz") is not None)
        shutil.copy(job, self.folder / "job.yaml")
        self.run("mandoline job apply job.yaml --timeout 60s")

        # A server puts its alias into each answer, so the chat can tell the servers apart.
        for name in SERVERS:
            self.spawn(
                name,
                f"mandoline agent --job chat --name {name} --for {self.address(name)}"
                " --health /health --within 5s --finish-answers 10m"
                f" -- llama-server {model_options} --alias {name} --host 127.0.0.1 --port {self.ports[name]} --metrics",
            )
        for name in PROXIES:
            self.spawn(
                name,
                "mandoline proxy --job chat --key llm-session"
                f" --listen {self.address(name)} --admin {self.address(f'{name}-admin')}",
            )
        for name in PROXIES:
            self.wait_for_servers(name)

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self.ports[name]}"

    def show(self, command: str) -> None:
        if self.echo:
            print("$", command.replace(" -- ", " \\\n    -- "), flush=True)

    def arguments(self, command: str) -> list[str]:
        return [self.programs.get(word, word) for word in shlex.split(command)]

    def run(self, command: str) -> None:
        self.show(command)
        result = subprocess.run(
            self.arguments(command), cwd=self.folder, env=self.env, capture_output=True, text=True, check=False
        )
        if result.returncode != 0:
            sys.exit(f"`{command}` failed:\n{result.stderr}")

    def spawn(self, name: str, command: str) -> None:
        self.show(f"{command} &")
        with (self.folder / f"{name}.log").open("w") as log:
            self.processes[name] = subprocess.Popen(
                self.arguments(command),
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_for_servers(self, proxy: str) -> None:
        answered: set[str] = set()

        def both_answered() -> bool:
            if models := fetch(self.ports[proxy], "/v1/models"):
                answered.add(json.loads(models)["data"][0]["id"])
            return answered.issuperset(SERVERS)

        self.wait_until(f"an answer from each server through {proxy}", both_answered)

    def wait_until(self, what: str, ready: Callable[[], bool]) -> None:
        # A large model takes minutes to load.
        deadline = time.monotonic() + 300
        while not ready():
            for name, process in self.processes.items():
                if process.poll() is not None:
                    sys.exit(f"{name} ended:\n{self.log(name)}")
            if time.monotonic() > deadline:
                sys.exit(f"{self.logs()}timed out waiting for {what}")
            time.sleep(0.1)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")[-2000:]

    def logs(self) -> str:
        return "".join(f"{name}:\n{self.log(name)}" for name in self.processes)

    def stop(self) -> None:
        """Ends all processes, the assigner last. Agents get two signals, since the second one skips the drain."""
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        for name, process in reversed(self.processes.items()):
            process.terminate()
            if name in SERVERS:
                process.send_signal(signal.SIGINT)
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def temporary_cluster(port_base: int, echo: bool) -> Iterator[Cluster]:
    """Yields a cluster that is ready to start. Its processes and files go at the end, also after a signal."""
    for number in STOP_SIGNALS:
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    with tempfile.TemporaryDirectory(prefix="mandoline-") as folder:
        cluster = Cluster(Path(folder), port_base, echo)
        try:
            yield cluster
        finally:
            cluster.stop()


def find_mandoline() -> str:
    target = Path(os.environ.get("CARGO_TARGET_DIR", HERE.parent.parent / "target"))
    builds = [str(target / profile / "mandoline") for profile in ("release", "debug")]
    given = os.environ.get("MANDOLINE")
    for candidate in [given] if given else ["mandoline", *builds]:
        if found := shutil.which(candidate):
            return os.path.abspath(found)
    sys.exit(
        f"{given or 'mandoline'} was not found: run `cargo build -p mandoline-cli`, or set MANDOLINE to the program"
    )


def find_llama_server() -> str:
    if found := shutil.which("llama-server"):
        return os.path.abspath(found)
    sys.exit("llama-server was not found: run `conda install -c conda-forge llama.cpp`, or add it to the PATH")


def check_port(port: int) -> int:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except (OSError, OverflowError) as error:
            sys.exit(f"cannot listen on port {port} ({error}): choose other ports with --port-base")
    return port


def write_tiny_model(file: Path) -> None:
    if subprocess.run([sys.executable, HERE / "tiny_model.py", file], check=False).returncode != 0:
        sys.exit("could not write the tiny model")


def fetch(port: int, path: str) -> bytes | None:
    """Sends a GET in a new session. Returns the body of a 200, or None."""
    with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request("GET", path, headers={"x-session-id": secrets.token_hex(8)})
        response = connection.getresponse()
        if response.status == 200:
            return response.read()
    return None
