"""What the benchmarks share: their arguments, turns of wrk, and the CPU time of processes."""

import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import NamedTuple

from harness import Cluster, Waiter, request

FOLDER = Path(__file__).resolve().parent
# Only a failure reaches this limit. The longest wait is for a database to take a thousand new keys.
TIMEOUT_SECONDS = 90


class Arguments(NamedTuple):
    program: str
    turn_seconds: float
    words: list[str]

    def choose(self, names: Collection[str]) -> list[str]:
        """Returns the names that are among the words, or all if none is. The word `no-NAME` leaves one out."""
        named = [name for name in names if name in self.words]
        return [name for name in named or names if f"no-{name}" not in self.words]

    def warm_up_seconds(self) -> float:
        """Node needs about two seconds of load to compile its code. A run with very short turns is only a trial."""
        return min(2, 4 * self.turn_seconds)


class Load(NamedTuple):
    clients: int
    keys: int
    # One in this many requests is a write. With 0, none is.
    write_every: int = 0
    prefix: str = "key-"


class Part(NamedTuple):
    """Processes whose CPU time counts under one name."""

    name: str
    pid: int
    has_root: bool = True
    has_descendants: bool = True


class Turn(NamedTuple):
    requests: int
    writes: int
    # The sum of the numbers in all responses.
    visits: int
    seconds: float
    # The median, which is valid only with one client.
    latency_us: float
    # For each request, by the name of the part.
    parts_us: dict[str, float]

    def cpu_us(self) -> float:
        return sum(self.parts_us.values())

    def rate(self) -> float:
        return self.requests / self.seconds


@dataclass
class Target:
    port: int
    # `perf` records the root of the first part.
    parts: list[Part]
    acknowledged_writes: int = 0

    def run(self, load: Load, seconds: float, requests_min: int = 1, wrapper: Sequence[str] = ()) -> Turn:
        limit = round(seconds) + TIMEOUT_SECONDS
        options = ["-t1", f"-c{load.clients}", f"-d{limit}", "-s", str(FOLDER / "load.lua")]
        settings = map(str, [load.prefix, load.keys, load.write_every, seconds, requests_min])
        command = [*wrapper, "wrk", *options, f"http://127.0.0.1:{self.port}", "--", *settings]

        before = cpu_seconds_of(self.parts)
        output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
        after = cpu_seconds_of(self.parts)

        last_line = output.rstrip().rpartition("\n")[2]
        assert last_line.startswith('{"requests"'), f"a request to {self.parts[0].name} has failed, in {load}: {output}"
        result = json.loads(last_line)
        self.acknowledged_writes += result["writes"]
        parts_us = {name: 1e6 * (after[name] - before[name]) / result["requests"] for name in after}
        return Turn(**result, parts_us=parts_us)


def parse_arguments(usage: str | None, turn_seconds: float, names: Collection[str]) -> Arguments:
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(usage)
    words = sys.argv[2:]
    if words and words[0].replace(".", "", 1).isdigit():
        turn_seconds = float(words.pop(0))
    for word in words:
        if word.removeprefix("no-") not in names:
            sys.exit(f"unknown word {word}: choose among {', '.join(names)}")
    return Arguments(str(Path(sys.argv[1]).resolve(strict=True)), turn_seconds, words)


@contextmanager
def open_cluster(program: str) -> Iterator[Cluster]:
    """Starts an assigner. After a failure, it prints the ends of all logs."""
    with closing(Cluster(program, Waiter(TIMEOUT_SECONDS))) as cluster:
        try:
            cluster.start_assigner()
            yield cluster
        except Exception:
            for log in sorted(cluster.folder.glob("*.log")):
                print(f"== {log.name}", *cluster.log(log.stem).splitlines()[-8:], sep="\n", file=sys.stderr)
            raise


def start_gate(cluster: Cluster, job: str, options: str, *server: str) -> tuple[int, int]:
    """Starts the only gate of a new job, in front of a Node server. Returns its port and its pid."""
    cluster.apply({"name": job, "consistency": "exclusive"})
    port = cluster.free_port()
    line = f"agent --job {job} --name {job} --gate 127.0.0.1:{port} --key path:0 --hook /_keys {options}"
    return port, start_server(cluster, job, port, cluster.program, *line.split(), "--", "node", *server)


def start_server(cluster: Cluster, name: str, port: int, *command: str) -> int:
    """Waits until the process responds at this port. Returns its pid."""
    process = cluster.spawn(name, *command)

    def responds() -> bool:
        assert process.poll() is None, f"{name} has ended"
        return request(port, "GET", "/ready", TIMEOUT_SECONDS)[0] == 200

    cluster.until(f"{name} responds", responds)
    return process.pid


def take_turns(targets: dict[str, Target], load: Load, seconds: float, rounds: int) -> dict[str, list[Turn]]:
    """Each round gives each target one turn, so that a noisy moment hits all of them.

    With the variable PERF, there is one round, in which `perf record` watches the first target.
    """
    turns: dict[str, list[Turn]] = {name: [] for name in targets}
    for _ in range(1 if "PERF" in os.environ else rounds):
        for index, (name, target) in enumerate(targets.items()):
            wrapper = []
            if "PERF" in os.environ and index == 0:
                wrapper = ["perf", "record", *shlex.split(os.environ["PERF"]), "-p", str(target.parts[0].pid), "--"]
            turns[name].append(target.run(load, seconds, wrapper=wrapper))
    return turns


def median_ratio(turns: list[Turn], others: list[Turn], figure: Callable[[Turn], float]) -> float:
    """Compares round by round, because the speed of a machine drifts."""
    return median(figure(turn) / figure(other) for turn, other in zip(turns, others, strict=True))


def cpu_seconds_of(parts: list[Part]) -> dict[str, float]:
    """Leaves out the kernel's own threads, such as those of the file system."""
    children: dict[int, list[int]] = {}
    # The time of children that have ended, such as PostgreSQL's workers.
    reaped_seconds: dict[int, float] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            pid, fields = int(stat.parent.name), stat.read_text().rpartition(")")[2].split()
            children.setdefault(int(fields[1]), []).append(pid)
            reaped_seconds[pid] = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")

    def descendants(pid: int) -> list[int]:
        return [found for child in children.get(pid, []) for found in [child, *descendants(child)]]

    seconds = {}
    for part in parts:
        pids = ([part.pid] if part.has_root else []) + (descendants(part.pid) if part.has_descendants else [])
        seconds[part.name] = sum(own_cpu_seconds(pid) + reaped_seconds[pid] for pid in pids)
    return seconds


def own_cpu_seconds(pid: int) -> float:
    """Reads the clock that `clock_getcpuclockid` would name, because the ticks in /proc are too coarse for a turn."""
    try:
        return time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return 0
