"""`sim advise` beside one pass of awk, which only counts the requests of each key."""

import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from random import Random

from harness import Cluster, Waiter
from measure import TIMEOUT_SECONDS, Row, in_turns, run

COUNT_KEYS = '{ split($7, path, "/"); n[path[3]]++ } END { for (key in n) if (n[key] > n[top]) top = key; print top }'
HOTTEST = "customer-1"


def rows(program: str) -> Iterator[Row]:
    with closing(Cluster(program, Waiter(TIMEOUT_SECONDS))) as cluster:

        def cpu_ms(*command: str) -> float:
            finished = run(cluster, *command)
            assert HOTTEST in finished.output.split(), finished.output
            return finished.cpu_ms

        for lines, hours, tasks, turns in [(5_000, 1, 5, 3), (500_000, 24, 50, 1)]:
            with (cluster.folder / "log").open("w") as log:
                log.writelines(access_log(lines, hours))
            advise = partial(cpu_ms, program, "sim", "advise", "--log=log", "--key=path:1", f"--tasks={tasks}")
            figures = in_turns(advise, partial(cpu_ms, "awk", COUNT_KEYS, "log"), turns)
            given = f"{lines:,} lines of {hours} h, {tasks} tasks"
            yield Row("`sim advise`", given, "awk counts the keys", "ms CPU", *figures)


def access_log(lines: int, hours: int) -> Iterator[str]:
    random = Random(1)
    for number in range(lines):
        at = time.strftime("%d/%b/%Y:%H:%M:%S +0000", time.gmtime(1_700_000_000 + number * hours * 3600 // lines))
        # This is close to Zipf's law, with a tenth as many keys as lines.
        customer = int((lines / 10) ** random.random())
        request = f"GET /carts/customer-{customer}/items?page={random.randrange(9)} HTTP/1.1"
        yield f'192.0.2.{customer % 250} - - [{at}] "{request}" 200 {random.randrange(9000)} "-" "Mozilla/5.0"\n'
