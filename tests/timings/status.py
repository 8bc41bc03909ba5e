"""`status` beside `--version`, which is the cost of starting the binary."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial

from bench import JOB, Bench
from measure import Row, in_turns, run


def rows(program: str) -> Iterator[Row]:
    for tasks in [5, 1_000]:
        with closing(Bench(program)) as bench:
            bench.register_tasks(tasks)
            assert len(bench.mandoline("status")["jobs"][0]["tasks"]) == tasks
            version = partial(elapsed_ms, bench, "mandoline", "--version")
            for command in ["status", "status --json"]:
                figures = in_turns(partial(elapsed_ms, bench, JOB, *command.split()), version, turns=15)
                yield Row(f"`{command}`", f"{tasks:,} tasks", "`--version`", "ms", *figures)


def elapsed_ms(bench: Bench, expected: str, *arguments: str) -> float:
    finished = run(bench, bench.program, *arguments)
    assert expected in finished.output, finished.output
    return finished.elapsed_ms
