"""A real cluster on loopback: an assigner node, tasks of the sample service, and the command line, all as processes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Optional, Sequence

REPOSITORY = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(REPOSITORY / "tests/python"))

import harness

#: Longer than anything here takes on a busy machine.
PATIENCE = 60.0

WAITER = harness.Waiter(PATIENCE, poll_seconds=0.02)
until = WAITER.until


def binary(variable: str, path: str) -> str:
    """Returns the path of a program that is built already."""
    if given := os.environ.get(variable):
        # The cluster's processes run in another folder.
        return os.path.abspath(shutil.which(given) or given)
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).absolute()
    built = [target / profile / path for profile in ("release", "debug")]
    built = [program for program in built if program.exists()]
    if not built:
        raise FileNotFoundError(f"{path} is not built: `cargo build`, or set {variable}")
    return str(max(built, key=lambda program: program.stat().st_mtime))


class Cluster(harness.Cluster):
    """One assigner node. Its end kills all processes that it started.

    `node` has further arguments for the node, and `caller` those that the command line needs to reach it.
    """

    def __init__(self, node: Sequence[str] = (), caller: Sequence[str] = ()) -> None:
        super().__init__(binary("MANDOLINE_BIN", "mandoline"), WAITER, *caller)
        self.start_assigner(*node)

    def assigner_is_ready(self) -> bool:
        """Asks by the command line, because the node may use TLS."""
        command = [self.program, "status", *self.cli_options]
        return subprocess.run(command, env=self.env, capture_output=True, timeout=PATIENCE).returncode == 0

    def make_job(self, name: str, more: str = "") -> None:
        """Creates a job whose spec has `more` lines."""
        spec = "report_every: 500ms\nbalance_every: 1s\n"
        self.mandoline("job", "apply", "-", text=f"name: {name}\n{spec}{more}")

    def shown(self, job: str) -> dict[str, Any]:
        """Returns the job's assignment."""
        shown: dict[str, Any] = self.mandoline("assignment", "show", job)
        return shown

    def demo_task(self, job: str, name: str) -> subprocess.Popen[bytes]:
        listen = ["--listen", "127.0.0.1:0", "--assigners", self.assigner]
        return self.start(f"{job}-{name}", "demo", "task", "--job", job, "--name", name, *listen)

    def serve(self, job: str, tasks: set[str]) -> dict[str, Any]:
        """Waits until exactly these tasks serve the whole job."""

        def look() -> Optional[dict[str, Any]]:
            shown = self.shown(job)
            serving = [{replica["task"] for replica in slice["replicas"]} for slice in shown["slices"]]
            return shown if all(serving) and set.union(*serving) == tasks else None

        return until(f"{sorted(tasks)} to serve {job}", look)
