"""A request that a gate forwards to the owner's gate, beside the same request through the proxy.

The CPU time is that of both hops, without the server.
"""

import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial

from bench import HERE, JOB, KEYS, Bench, served
from harness import fetch
from measure import TIMEOUT_SECONDS, Row, cpu_us_each, in_turns, run


def rows(program: str) -> Iterator[Row]:
    with closing(Bench(program, "exclusive")) as bench:
        if "--backhaul" not in run(bench, program, "agent", "--help").output:
            print("skipping backhaul, because this binary's agent has no --backhaul", file=sys.stderr)
            return
        entry, entry_server = start_gate(bench, "entry")
        start_gate(bench, "owner")
        bench.until_tasks_have_slices(2)
        proxy = bench.free_port()
        bench.start_proxy(proxy, "--job", JOB, "--key", "path:0")
        # These gates have no hook, so a key stays with its owner while it is in use.
        keys = [key for key in KEYS[:100] if is_at_owner(bench, key)]

        def through(first_hop: str, port: int, size: int) -> float:
            pids = [bench.processes[name].pid for name in [first_hop, "owner"]]
            return cpu_us_each(pids, partial(bench.load, f"http://127.0.0.1:{port}", size, keys=keys))

        for given, size in [("300 B", 300), ("2 MB", 2_000_000)]:
            figures = in_turns(partial(through, "entry", entry, size), partial(through, "proxy", proxy, size))
            assert served(entry_server) == 0, "the first gate has not forwarded all requests"
            yield Row("backhaul, a GET through two gates", given, "the proxy and a gate", "us CPU", *figures)


def start_gate(bench: Bench, name: str) -> tuple[int, int]:
    """Returns the ports of the gate and of its server."""
    gate, server = bench.free_port(), bench.free_port()
    options = f"--job {JOB} --name {name} --key path:0 --gate 127.0.0.1:{gate} --for 127.0.0.1:{server} --backhaul"
    bench.start(name, "agent", *options.split(), "--", "node", str(HERE / "server.mjs"), "127.0.0.1", str(server))
    return gate, server


def is_at_owner(bench: Bench, key: str) -> bool:
    found = fetch(bench.assigner_port, f"/api/v1/jobs/{JOB}/owner?key={key}", TIMEOUT_SECONDS)
    return '"task":"owner"' in (found or "")
