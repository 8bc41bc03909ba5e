"""The job `auction` with its assigner, proxy, tasks and database, and the ways to kill them."""

import os
import re
import signal
import subprocess
from contextlib import suppress
from typing import Any

from clients import TIMEOUT_SECONDS
from harness import REPOSITORY, Cluster, Waiter
from postgres import Postgres

JOB = "auction"
TASKS = ["a", "b", "c"]
EXAMPLE = REPOSITORY / "examples/auction/node"


class Market(Cluster):
    """The tasks are gates with the server in TypeScript, unless `linked` names the program in Rust."""

    def __init__(self, program: str, linked: str | None) -> None:
        super().__init__(program, Waiter(TIMEOUT_SECONDS, poll_seconds=0.2))
        self.linked = linked
        self.port = self.free_port()
        self.task_ports = {name: self.free_port() for name in TASKS}

    def open(self) -> None:
        # The kernel keeps the writes of a process that is killed, so they need no fsync.
        self.database = Postgres(self, "fsync=off")
        self.env["MANDOLINE_STORE"] = self.database.url
        self.env["AUCTION_PROXY"] = f"http://127.0.0.1:{self.port}"
        self.env["AUCTION_SECRET"] = "a secret of the test"
        self.start_assigner()
        self.apply({"name": JOB, "consistency": "exclusive"})
        self.mandoline("store", "bind", JOB)
        self.start_auction_proxy()
        for name in TASKS:
            self.start_task(name)
        self.until("all tasks have keys", lambda: self.tasks_with_keys() == TASKS)

    def start_auction_proxy(self) -> None:
        self.start_proxy(self.port, "--job", JOB, "--key", "path:1", "--idempotency-keys")

    def start_task(self, name: str) -> None:
        address = f"127.0.0.1:{self.task_ports[name]}"
        if self.linked:
            self.spawn(name, "env", f"MANDOLINE_NAME={name}", f"MANDOLINE_LISTEN={address}", self.linked)
            return
        admin = f"127.0.0.1:{self.free_port()}"
        gate = f"agent --job {JOB} --name {name} --gate {address} --admin {admin} --key path:1 --hook /_keys"
        server = ["node", "--import", "tsx", "server.ts"]
        self.spawn(name, "env", "-C", str(EXAMPLE), self.program, *gate.split(), "--", *server)

    def restart_ended_tasks(self) -> None:
        for name in TASKS:
            if self.processes[name].poll() is not None:
                self.start_task(name)

    def until_all_registered(self) -> None:
        def are_registered() -> bool:
            self.restart_ended_tasks()
            # The assigner lists a killed task until its lease ends, but not as connected.
            return sum(task["connected"] for task in self.tasks()) == len(TASKS)

        self.until("all tasks are registered", are_registered)

    def tasks_with_keys(self) -> list[str]:
        return sorted(task["name"] for task in self.tasks() if task["slices"] > 0)

    def tasks(self) -> Any:
        return self.mandoline("task", "list", JOB)

    def kill_server(self, name: str) -> None:
        """A gate ends with its server. A linked task is its own server."""
        task = self.processes[name]
        for pid in [task.pid] if self.linked else children(task.pid):
            kill(pid)
        task.wait(TIMEOUT_SECONDS)

    def kill_process(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

    def kill_proxy(self) -> None:
        self.kill_process("proxy")
        self.start_auction_proxy()

    def kill_database(self) -> None:
        server = self.database.server
        # A server that is stopped starts no further child.
        server.send_signal(signal.SIGSTOP)
        backends = children(server.pid)
        for pid in [server.pid, *backends]:
            kill(pid)
        server.wait()
        # This script is the first process of its namespace, so it inherits them.
        for pid in backends:
            os.waitpid(pid, 0)
        self.database.start()

    def saved_closing_time(self, auction: str) -> int | None:
        """Reads the database directly, so that no request wakes the auction."""
        command = [self.program, "store", "show", JOB, auction]
        shown = subprocess.run(command, env=self.env, capture_output=True, text=True, check=False)
        assert shown.returncode == 0, shown
        (closed_at,) = re.findall(r'"closed_at": ?(\w+)', shown.stdout)
        return None if closed_at == "null" else int(closed_at)


def children(parent: int) -> list[int]:
    listed = subprocess.run(["pgrep", "-P", str(parent)], capture_output=True, text=True, check=False)
    return [int(pid) for pid in listed.stdout.split()]


def kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
