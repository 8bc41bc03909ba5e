"""`task drain --wait` of a gate with `--carry`, beside the bare calls that copy the same keys between two servers."""

from collections.abc import Iterator
from contextlib import closing

from bench import HERE, until_listening
from measure import Row, run
from service import SERVERS, Clients, Service

STATE_BYTES = 700


def rows(program: str) -> Iterator[Row]:
    for count in [30, 5_000]:
        with closing(Service(program)) as service:
            service.start_gate("node-0")
            clients = Clients(service.port, count, STATE_BYTES)
            clients.visit_all()
            # The drain follows at once, so the few keys that move for the new gate hardly shorten it.
            service.start_gate("node-1")
            drained = run(service, program, "task", "drain", "node-0", "--wait")
            assert service.slices("node-0") == 0
            clients.visit_all()
            assert clients.summary() == {"right": 2 * count}, clients.summary()
            baseline = "a GET and a PUT for each key, 16 at a time"
            yield Row("a drain", f"{count:,} keys", baseline, "ms", drained.elapsed_ms, copy_ms(service, count))


def copy_ms(service: Service, count: int) -> float:
    ports = [service.free_port(), service.free_port()]
    for port in ports:
        service.spawn(f"bare-{port}", "env", "HOST=127.0.0.1", f"PORT={port}", *SERVERS["node"])
        until_listening(service, port)
    return float(run(service, "node", HERE / "copy.mjs", *map(str, [*ports, count, STATE_BYTES])).output)
