"""Tests the interpreter's end while callbacks are running."""

from __future__ import annotations

import subprocess
import sys
import unittest

from cluster import PATIENCE, Cluster

#: A task with callbacks that run at the interpreter's end, and keep releasing its lock.
TASK = """
import sys, threading, time, mandoline_sharding as mandoline

began = threading.Event()

def busy(*_):
    began.set()
    until = time.monotonic() + 0.3
    while time.monotonic() < until:
        time.sleep(0.001)
    print("told", flush=True)

job, task, address, assigner, how = sys.argv[1:]
slicelet = mandoline.Slicelet(job, task, address, [assigner], on_added=busy, on_removed=busy)
if how == "ready":
    slicelet.ready(timeout=60)
assert began.wait(60)
if how == "dropped":
    del slicelet
"""


class Exit(unittest.TestCase):
    def test_a_program_ends_well_while_callbacks_run(self) -> None:
        cluster = Cluster()
        self.addCleanup(cluster.close)
        for n, how in enumerate(["kept", "dropped", "ready"] * 3):
            with self.subTest(how=how, n=n):
                # In one job, so many tasks that end without a drain would engage the brake.
                cluster.make_job(f"job-{n}")
                task = [f"job-{n}", f"kv-{n}", f"127.0.0.1:{n + 1}", cluster.assigner, how]
                command = [sys.executable, "-c", TASK, *task]
                done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
                self.assertEqual((done.returncode, done.stderr), (0, ""))
                # Running callbacks were not cut off.
                self.assertIn("told", done.stdout)


if __name__ == "__main__":
    unittest.main()
