"""The rows of the table, and the clocks and turns behind their figures."""

import resource
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from harness import Cluster

TIMEOUT_SECONDS = 120
# An odd number, so that a median is the figure of one turn.
TURNS = 3


class Row(NamedTuple):
    what: str
    input: str
    peer: str
    unit: str
    ours: float
    theirs: float

    def __str__(self) -> str:
        ours, theirs = (f"{rounded(figure)} {self.unit}" for figure in [self.ours, self.theirs])
        return f"| {self.what} | {self.input} | {ours} | {self.peer} | {theirs} | {rounded(self.ours / self.theirs)} |"


class Finished(NamedTuple):
    output: str
    elapsed_ms: float
    cpu_ms: float


def in_turns(ours: Callable[[], float], theirs: Callable[[], float], turns: int = TURNS) -> tuple[float, float]:
    """The two sides alternate, so that other work on the machine affects both alike."""
    return middle([(ours(), theirs()) for _ in range(turns)])


def middle(turns: Sequence[tuple[float, float]]) -> tuple[float, float]:
    return median(ours for ours, _ in turns), median(theirs for _, theirs in turns)


def cpu_us_each(pids: Sequence[int], work: Callable[[], int]) -> float:
    """Returns the CPU time of these processes for one request. `work` returns the number of its requests."""
    before = sum(map(cpu_ns, pids))
    requests = work()
    return (sum(map(cpu_ns, pids)) - before) / requests / 1000


def cpu_ns(pid: int) -> int:
    """Reads the clock that `clock_getcpuclockid` names on Linux, because /proc/PID/stat counts in steps of 10 ms."""
    return time.clock_gettime_ns(~pid << 3 | 2)


def run(cluster: Cluster, *command: str | Path) -> Finished:
    """Runs a command that must succeed. Its output goes to a file, so that the command never waits for a reader."""
    path = cluster.folder / "output"
    with path.open("wb") as output:
        began, cpu_before = time.monotonic(), children_cpu_seconds()
        # The pipe ends with the command. Without one, a wait with a timeout would poll, and add to the time.
        ended = subprocess.run(
            command,
            cwd=cluster.folder,
            env=cluster.env,
            stdout=output,
            stderr=subprocess.PIPE,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        elapsed, cpu = time.monotonic() - began, children_cpu_seconds() - cpu_before
    assert ended.returncode == 0, ended
    return Finished(path.read_text(), 1000 * elapsed, 1000 * cpu)


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def rounded(figure: float) -> str:
    return f"{figure:,.{0 if figure >= 100 else 1 if figure >= 10 else 2}f}"
