"""A clerk's look-up in Go, Java and Python, beside a well-known library for consistent hashing.

Each program gets the job, the assigner, the number of tasks and a file of keys. It checks that the keys reach most
tasks, and prints a line for each turn, with the nanoseconds of CPU time for a look-up: the clerk's, then the peer's.
For Rust, run `mandoline-lab route`.
"""

import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from importlib.util import find_spec
from random import Random

from bench import HERE, JOB, Bench
from harness import REPOSITORY, Cluster, Waiter
from measure import TIMEOUT_SECONDS, Row, middle, run

# Debian's packages put the peers here.
GROUPCACHE = "/usr/share/gocode/src/github.com/golang/groupcache/consistenthash"
GUAVA = "/usr/share/java/guava.jar"


def rows(program: str) -> Iterator[Row]:
    with closing(Cluster(program, Waiter(TIMEOUT_SECONDS))) as builds:
        clients = [("Go", "groupcache's ring", build_go(builds)), ("Java", "Guava's jump hash", build_java(builds))]
        if find_spec("mandoline_sharding"):
            clients.append(("Python", "uhashring", [sys.executable, str(HERE / "lookup.py")]))
        else:
            print("skipping look-ups in Python, because the wheel of bindings/python is missing", file=sys.stderr)
        random = Random(1)
        keys = "\n".join(f"customer-{random.randbytes(random.randrange(4, 20)).hex()}" for _ in range(50_000))
        for tasks in [5, 1_000]:
            with closing(Bench(program)) as bench:
                bench.register_tasks(tasks)
                for language, peer, command in clients:
                    output = run(bench, *command, JOB, bench.assigner, str(tasks), bench.write("keys", keys)).output
                    turns = [(float(ours), float(theirs)) for ours, theirs in map(str.split, output.splitlines())]
                    yield Row(f"a look-up in {language}", f"{tasks:,} tasks", peer, "ns CPU", *middle(turns))


def build_go(builds: Cluster) -> list[str]:
    shutil.copy(HERE / "lookup.go", builds.folder)
    shutil.copytree(GROUPCACHE, builds.folder / "consistenthash")
    module = f'module lookup\ngo 1.25.0\nrequire mandoline v0.0.0\nreplace mandoline => "{REPOSITORY}/bindings/go"\n'
    (builds.folder / "go.mod").write_text(module)
    run(builds, "go", "build", "-o", "lookup", ".")
    return [str(builds.folder / "lookup")]


def build_java(builds: Cluster) -> list[str]:
    library = (REPOSITORY / "bindings/java/src/mandoline").glob("*.java")
    run(builds, "javac", "-encoding", "UTF-8", "-cp", GUAVA, "-d", "classes", HERE / "Lookup.java", *library)
    return ["java", "-cp", f"{builds.folder}/classes:{GUAVA}", "Lookup"]
