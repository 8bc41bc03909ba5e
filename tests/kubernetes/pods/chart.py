"""One installation of the chart in a namespace of its own, made by the commands of docs/kubernetes.md."""

import json
import re
import subprocess
from pathlib import Path

from api import Object
from harness import REPOSITORY

# Only a test that hangs reaches this limit.
TIMEOUT_SECONDS = 300


def page_commands(word: str) -> str:
    """Returns the one block of commands on the page that has this word."""
    page = (REPOSITORY / "docs/kubernetes.md").read_text()
    blocks: list[str] = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    (block,) = (block for block in blocks if word in block)
    return block


class Chart:
    def __init__(self, folder: Path, namespace: str) -> None:
        self.folder, self.namespace = folder, namespace
        (self.folder / "deploy").symlink_to(REPOSITORY / "deploy")
        self.run(f"kubectl create namespace {namespace}")
        self.run(f"kubectl config set-context --current --namespace {namespace}")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        command = ["bash", "-euo", "pipefail", "-c", script]
        return subprocess.run(
            command, cwd=self.folder, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )

    def run(self, script: str) -> str:
        ended = self.attempt(script)
        assert ended.returncode == 0, f"{script}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def install(self, chart: str, values: Object, jobs: tuple[str, ...] = ("kv",)) -> None:
        """Runs the page's first commands, with TLS. Those that need a registry are left out."""
        self.run(page_commands("CN=assigner").replace("namespace=default", f"namespace={self.namespace}"))
        self.run(page_commands("CN=proxy"))
        for job in jobs[1:]:
            self.run(page_commands("CN=gate").replace("rooms", job))
        (self.folder / "values.json").write_text(json.dumps({"tls": {"secret": "mandoline"}} | values))
        script = page_commands("helm install").replace("deploy/chart", f"{chart} --values values.json")
        script = script.replace("--job kv", " ".join(f"--job {job}" for job in jobs))
        lines = script.replace("proxies kv;", f"proxies {' '.join(jobs)};").splitlines()
        self.run("\n".join(line for line in lines if not line.startswith(("skopeo", "kubectl run"))))
        self.wait_for_pods()

    def wait_for_pods(self) -> None:
        self.run("kubectl rollout status statefulset/assigner statefulset/kv deployment/proxy")
