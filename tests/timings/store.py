"""The `store` commands on PostgreSQL, beside psql with the same rows in a table with the same columns and indexes.

The figures are elapsed times, because much of the work is the database's.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from random import Random
from typing import NamedTuple

from bench import JOB, Bench
from measure import TURNS, Row, middle, run
from postgres import Postgres

KEY = "customer-00000042"
ROWS = f"FROM plain WHERE job = '{JOB}'"
ONE = f"job = '{JOB}' AND key = '{KEY}'"


class Step(NamedTuple):
    command: str
    arguments: str
    statement: str
    # Both sides must print at least so many lines, and leave so many keys.
    lines: int
    keys_left: int


def rows(program: str) -> Iterator[Row]:
    for keys in [100, 100_000]:
        with closing(Bench(program, "exclusive")) as bench:
            database = Postgres(bench, "fsync=on")
            prepare(bench, database, keys)
            turns = [[time_step(bench, database, step) for step in steps(keys)] for _ in range(TURNS)]
            for step, figures in zip(steps(keys), zip(*turns, strict=True), strict=True):
                peer = f"psql, `{step.statement.split()[0]}`"
                yield Row(f"`store {step.command}`", f"{keys:,} keys", peer, "ms", *middle(figures))


def steps(keys: int) -> list[Step]:
    """The last step leaves both tables empty for the next turn."""
    sizes = f"SELECT key, octet_length(state), alarm {ROWS}"
    return [
        Step("import", "keys.jsonl", r"\copy plain FROM rows.tsv", 0, keys),
        Step("list", "", f"{sizes} ORDER BY key", keys, keys),
        Step("list --by size", "", f"{sizes} ORDER BY 2 DESC LIMIT 100", 100, keys),
        Step("export", "", f"COPY (SELECT key, state, alarm {ROWS} ORDER BY key) TO STDOUT", keys, keys),
        Step("show", KEY, f"SELECT state FROM plain WHERE {ONE}", 1, keys),
        Step("put", f"{KEY} state.json", f"UPDATE plain SET state = '[1]' WHERE {ONE}", 0, keys),
        Step("delete", KEY, f"DELETE FROM plain WHERE {ONE}", 0, keys - 1),
        Step("drop", "--force", f"DELETE {ROWS}", 0, 0),
    ]


def prepare(bench: Bench, database: Postgres, keys: int) -> None:
    """Writes the files for both imports. The rows of psql are those that an import of Mandoline creates."""
    random = Random(1)
    states = (json.dumps({"cart": random.randbytes(random.randrange(300)).hex()}) for _ in range(keys))
    lines = (json.dumps({"key": f"customer-{number:08}", "text": state}) for number, state in enumerate(states))
    bench.write("keys.jsonl", "\n".join(lines) + "\n")
    bench.write("state.json", "[1]")
    bench.env["MANDOLINE_STORE"] = database.url
    bench.mandoline("store", "import", JOB, str(bench.folder / "keys.jsonl"))
    database.sql("CREATE TABLE plain (LIKE mandoline_state INCLUDING ALL)")
    run(bench, *database.psql(), "-c", r"\copy mandoline_state TO rows.tsv")
    bench.mandoline("store", "drop", JOB, "--force")


def time_step(bench: Bench, database: Postgres, step: Step) -> tuple[float, float]:
    ours = run(bench, bench.program, "store", *step.command.split(), JOB, *step.arguments.split())
    theirs = run(bench, database.psql()[0], "-XAtq", database.url, "-c", step.statement)
    for finished, table in [(ours, "mandoline_state"), (theirs, "plain")]:
        assert len(finished.output.splitlines()) >= step.lines, (step, table)
        left = database.sql(f"SELECT count(*) FROM {table} WHERE job = '{JOB}' AND NOT is_empty")
        assert int(left) == step.keys_left, (step, table, left)
    if step.command == "put":
        assert database.state(KEY) == "[1]"
    return ours.elapsed_ms, theirs.elapsed_ms
