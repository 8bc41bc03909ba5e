"""Prints the figures of `run --measure`. No figure can fail a run. It needs Linux and `wrk`."""

import gc
import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import IO

from client import connect
from cluster import DEADLINE, JOBS, Server, ShardedJobs
from harness import cpu_seconds

ROUNDS = 20
# Many keys, so that lookups reach all parts of the assignment.
WRK_SCRIPT = """
local requests, sent = {}, 0
function init()
  for number = 1, 20000 do requests[number] = wrk.format("GET", wrk.path .. "?key=user-" .. number) end
end
function request()
  sent = sent + 1
  return requests[sent % #requests + 1]
end
"""


def measure(cluster: ShardedJobs) -> None:
    # Otherwise each large assignment makes Python's collector walk all objects of the checks before.
    gc.freeze()
    print(f"\n{f'{ROUNDS} rounds each':<69} {'median':>7} {'worst':>7}")
    for server in cluster.servers:
        for job in JOBS:
            first_assignment(cluster, server, job)
        for job in JOBS:
            move_lag(cluster, server, job)
        large_assignment(cluster, server)
        owner_call(cluster, server)


def first_assignment(cluster: ShardedJobs, server: Server, job: str) -> None:
    decoded, ready = [], []
    for _ in range(ROUNDS):
        started = time.monotonic()
        with connect(server.address) as channel, cluster.watch(channel, job) as client:
            count = len(client.receive().slices)
        decoded.append(client.decoded_at - started)
        ready.append(client.ready_at - started)
    report(server, f"first assignment on a new channel, {count} slices: decoded", decoded)
    report(server, "  ready for lookups", ready)


def move_lag(cluster: ShardedJobs, server: Server, job: str) -> None:
    """Both watchers follow the same server. A negative lag means that the gRPC client was first."""
    header = "123456789abcdef0"
    keys = f"{header}..{header}"
    sessions = {task["name"]: task["session"] for task in cluster.mandoline("task", "list", job)}
    decoded, ready = [], []
    with (
        events(cluster, server, job) as lines,
        connect(server.address) as channel,
        cluster.watch(channel, job) as client,
        ThreadPoolExecutor(1) as operator,
    ):
        assignment = client.receive()
        for _ in range(ROUNDS):
            task = cluster.other_task(job, assignment.lookup(header))
            # The move may arrive before the command ends, so the client reads meanwhile.
            pin = operator.submit(cluster.mandoline, "assignment", "pin", job, keys, task)
            while assignment.lookup(header) != [cluster.addresses[task]]:
                assignment = client.receive()
            pin.result()
            event_at = arrival(lines, keys, sessions[task])
            decoded.append(client.decoded_at - event_at)
            ready.append(client.ready_at - event_at)
    report(server, f"a move after its event, {len(assignment.slices)} slices: decoded", decoded)
    report(server, "  ready for lookups", ready)


@contextmanager
def events(cluster: ShardedJobs, server: Server, job: str) -> Iterator[IO[bytes]]:
    """Returns the output of events.py, after the first event."""
    command = [sys.executable, str(Path(__file__).with_name("events.py")), server.address, job]
    with subprocess.Popen(command, env=cluster.env, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout and process.stdout.readline(), "the watch by events did not start"
            yield process.stdout
        finally:
            process.kill()


def arrival(lines: IO[bytes], keys: str, session: int) -> float:
    """Returns the time of the next event that gives these keys to this session."""
    for line in lines:
        moment, data = line.split(maxsplit=1)
        for one in json.loads(data)["slices"]:
            if one["slice"] == keys and [replica["session"] for replica in one["replicas"]] == [session]:
                return float(moment)
    raise AssertionError("the watch by events ended")


def large_assignment(cluster: ShardedJobs, server: Server) -> None:
    decoded, ready = [], []
    with connect(server.address) as channel:
        for _ in range(1 + ROUNDS):
            started = time.monotonic()
            with cluster.watch(channel, "large") as client:
                count = len(client.receive().slices)
            decoded.append(client.decoded_at - started)
            ready.append(client.ready_at - started)
    # The first round opens the connection.
    report(server, f"receive and decode {count} slices on an open channel", decoded[1:])
    report(server, "  ready for lookups", ready[1:])


def owner_call(cluster: ShardedJobs, server: Server) -> None:
    """A round is one second of load. The time includes the kernel's part, and all other work of the server."""
    script = cluster.folder / "keys.lua"
    script.write_text(WRK_SCRIPT)
    command = ["wrk", "-t1", "-c16", "-d1s", "-s", str(script), "-H", f"authorization: Bearer {cluster.token}"]
    command.append(f"http://{server.address}/api/v1/jobs/large/owner")
    costs = []
    for _ in range(ROUNDS):
        before = cpu_seconds(server.pid)
        output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE).stdout
        spent = cpu_seconds(server.pid) - before
        assert "Non-2xx" not in output and "Socket errors" not in output, output
        costs.append(spent / int(re.findall(r"(\d+) requests in", output)[0]))
    report(server, "CPU time for one owner call, large job", costs, "us")


def report(server: Server, what: str, seconds: list[float], unit: str = "ms") -> None:
    values = [value * {"ms": 1e3, "us": 1e6}[unit] for value in seconds]
    print(f"{server.name:<11} {what:<57} {median(values):7.1f} {max(values):7.1f} {unit}", flush=True)
