"""A job with its assigner, proxy, gates and database, at default settings."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import Any
from urllib.parse import urlencode

from clients import TIMEOUT_SECONDS, ask
from harness import Cluster, Waiter, fetch
from postgres import Postgres

JOB = "lists"
SERVERS = Path(__file__).resolve().parent / "servers"
# A poll often starts a process, so this interval sets most of the suite's CPU time.
WAITER = Waiter(TIMEOUT_SECONDS, poll_seconds=0.5)


class Service(Cluster):
    def __init__(self, program: str) -> None:
        super().__init__(program, WAITER)
        self.commands: dict[str, list[str]] = {}
        self.gate_ports: dict[str, int] = {}
        self.admin_ports = {"assigner": self.assigner_port}
        self.port = self.free_port()

    def open(self, database: Postgres) -> None:
        """Starts all but the gates. The job is not bound yet."""
        self.database = database
        self.env["MANDOLINE_STORE"] = database.url
        self.start_assigner()
        self.apply({"name": JOB, "consistency": "exclusive"})
        self.admin_ports["proxy"] = self.start_proxy(self.port, "--job", JOB, "--key", "path:0")

    def bind(self, *options: str) -> None:
        self.mandoline("store", "bind", JOB, *options)

    def gate_command(self, name: str, options: str = "", server: list[str] | None = None) -> list[str]:
        gate, admin = self.gate_ports[name], self.admin_ports[name] = self.free_port(), self.free_port()
        line = f"agent --job {JOB} --name {name} --key path:0 --hook /_keys --admin 127.0.0.1:{admin} {options}"
        address = [] if "--gate" in options else ["--gate", f"127.0.0.1:{gate}"]
        return [*line.split(), *address, "--", *(server or lists_server(name))]

    def start_gate(self, name: str, options: str = "", server: list[str] | None = None, url: str = "") -> None:
        """`url` replaces that of the database, until the gate is restarted."""
        self.commands[name] = self.gate_command(name, options, server)
        self.env["MANDOLINE_STORE"] = url or self.database.url
        self.start(name, *self.commands[name])
        self.env["MANDOLINE_STORE"] = self.database.url
        self.until_serving(name)

    def start_gates(self, *names: str) -> None:
        for name in names:
            self.start_gate(name)

    def until_serving(self, name: str) -> None:
        def is_serving() -> bool:
            assert self.processes[name].poll() is None, f"gate {name} has ended"
            return self.is_ready(self.admin_ports[name]) and self.tasks().get(name, {}).get("slices", 0) > 0

        self.until(f"{name} has keys", is_serving)

    def stop_gate(self, name: str) -> None:
        self.processes[name].terminate()
        assert self.processes[name].wait(TIMEOUT_SECONDS) == 0

    def kill_gates(self) -> None:
        """The servers end with their gates."""
        for name in self.commands:
            self.processes[name].kill()
        for name in self.commands:
            self.processes[name].wait()

    def restart_ended_gates(self) -> None:
        for name, command in self.commands.items():
            if self.processes[name].poll() is not None:
                self.start(name, *command)

    @contextmanager
    def supervised(self) -> Iterator[None]:
        """Restarts gates during the block, after a second at most."""
        stop = Event()

        def supervise() -> None:
            while not stop.wait(1):
                self.restart_ended_gates()

        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(supervise)
            try:
                yield
            finally:
                stop.set()
            running.result()

    def crash_and_restart(self) -> None:
        """Afterwards, only the database can have any state."""
        self.kill_gates()
        self.restart_ended_gates()

    def restore_assigner(self, snapshot: str) -> None:
        assigner = self.processes.pop("assigner")
        assigner.kill()
        assigner.wait()
        shutil.rmtree(self.folder / "data")
        restored = self.run("snapshot", "restore", snapshot, "--data-dir", "data")
        assert restored.returncode == 0, restored
        self.start_assigner()

    def run(self, *arguments: str, url: str | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail. An empty `url` leaves the variable unset."""
        env = self.env | {"MANDOLINE_STORE": url or self.database.url}
        if url == "":
            del env["MANDOLINE_STORE"]
        command = [self.program, *arguments]
        return subprocess.run(
            command, cwd=self.folder, env=env, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )

    def saved_state(self, key: str) -> str:
        if not self.database.is_packed(key):
            return self.database.state(key)
        shown = self.run("store", "show", JOB, key, "--raw")
        assert shown.returncode == 0, shown
        return shown.stdout

    def tasks(self) -> dict[str, Any]:
        return {task["name"]: task for task in self.mandoline("task", "list", JOB)}

    def owner(self, key: str) -> str:
        return "".join(owner["task"] for owner in self.mandoline("explain", JOB, key)["owners"])

    def keys_of(self, gate: str, count: int) -> list[str]:
        """Returns keys that this gate owns."""
        candidates = (key for number in range(1_000) if self.owner(key := f"{gate}{number}") == gate)
        return [next(candidates) for _ in range(count)]

    def alarms(self) -> dict[str, str]:
        texts: dict[str, str] = {}
        for alarm in json.loads(self.run("check", "--json").stdout)["alarms"]:
            texts[alarm["alarm"]] = f"{texts.get(alarm['alarm'], '')}{alarm['what']}: {alarm['advice']}\n"
        return texts

    def until_store_fails(self, cause: str) -> None:
        try:
            self.until(f"an alarm with {cause!r}", lambda: cause in self.alarms().get("store_failing", ""))
        except AssertionError as timeout:
            raise AssertionError(self.alarms()) from timeout

    def until_store_works(self) -> None:
        self.until("the alarm ends", lambda: "store_failing" not in self.alarms())

    def metric(self, process: str, name: str) -> float:
        page = fetch(self.admin_ports[process], "/metrics", TIMEOUT_SECONDS) or ""
        values = re.findall(rf"(?m)^mandoline_{name}(?:{{.*}})? (\S+)", page)
        assert values, f"{process} has no metric {name}"
        return sum(map(float, values))

    def control(self, gate: str, action: str, **query: str) -> Any:
        """Calls `/_test/ACTION` of lists.mjs, around its gate. Returns the server's report, or None for a 404."""
        port = int((self.folder / f"{gate}.port").read_text())
        response = ask(port, "POST", f"/_test/{action}?{urlencode(query)}")
        return json.loads(response.text) if response.status == 200 else None


def lists_server(name: str, *options: str) -> list[str]:
    return ["node", str(SERVERS / "lists.mjs"), name, *options]


def gunicorn(*options: str, application: str = "wsgi_lists", address: str = "127.0.0.1:{port}") -> list[str]:
    return ["gunicorn", "--pythonpath", str(SERVERS), "-b", address, *options, application]
