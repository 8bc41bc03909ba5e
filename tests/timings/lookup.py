"""Times look-ups in Python. lookups.py explains the arguments and the output."""

import sys
import time
from collections.abc import Callable
from pathlib import Path

from mandoline_sharding import Clerk
from uhashring import HashRing  # type: ignore[import-untyped, import-not-found, unused-ignore]


def measure(find: Callable[[str], str], keys: list[str], tasks: int) -> float:
    began = time.thread_time_ns()
    owners = list(map(find, keys))
    nanos = time.thread_time_ns() - began
    assert len(set(owners)) > tasks / 2, "the keys reach too few tasks"
    return nanos / len(keys)


def main(job: str, assigner: str, tasks: int, keys: list[str]) -> None:
    clerk = Clerk(job, assigner)
    clerk.ready(timeout=30)
    ring = HashRing([f"task-{number}" for number in range(tasks)])
    for _ in range(7):
        print(measure(lambda key: clerk.route(key).task, keys, tasks), measure(ring.get_node, keys, tasks))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4]).read_text().split())
