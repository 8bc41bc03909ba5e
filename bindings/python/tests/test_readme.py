"""Runs the programs of README.md."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import unittest
from pathlib import Path

from cluster import PATIENCE, Cluster


class Readme(unittest.TestCase):
    def test_the_first_task_and_caller_run_as_they_are_shown(self) -> None:
        cluster = Cluster()
        self.addCleanup(cluster.close)
        cluster.make_job("hello")
        page = (Path(__file__).parents[1] / "README.md").read_text().replace("127.0.0.1:7400", cluster.assigner)
        programs = dict(re.findall(r"```python\n# (\w+)\.py\n(.*?)```", page, re.DOTALL))
        task = [sys.executable, "-c", programs["task"], "hello-0", f"127.0.0.1:{cluster.free_port()}"]
        with subprocess.Popen(task, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
            self.addCleanup(server.kill)
            assert server.stdout
            self.assertEqual(server.stdout.readline(), "hello-0 is ready\n")
            cluster.serve("hello", {"hello-0"})
            caller = [sys.executable, "-c", programs["caller"], "ann", "bob"]
            answers = subprocess.run(caller, capture_output=True, text=True, timeout=PATIENCE)
            self.assertEqual(answers.stdout, "/hello/ann: hello-0\n/hello/bob: hello-0\n", answers.stderr)
            # It drains, and so ends by itself and not by the signal.
            cluster.demo_task("hello", "hello-1")
            cluster.serve("hello", {"hello-0", "hello-1"})
            server.send_signal(signal.SIGTERM)
            self.assertEqual(server.wait(PATIENCE), 0)
            reasons = json.dumps(cluster.mandoline("moves", "hello"))
            self.assertIn('"drain"', reasons)


if __name__ == "__main__":
    unittest.main()
