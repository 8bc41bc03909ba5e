"""One installation of the chart in a namespace of its own, made by the commands of docs/kubernetes.md."""

import json
import re
import subprocess

from api import Object
from harness import REPOSITORY, Waiter
from kubelet import POLL_SECONDS, Kubelet

# Only a test that hangs reaches this limit.
TIMEOUT_SECONDS = 300
until = Waiter(TIMEOUT_SECONDS, POLL_SECONDS).until


def page_commands(word: str) -> str:
    """Returns the one block of commands on the page that has this word."""
    page = (REPOSITORY / "docs/kubernetes.md").read_text()
    blocks: list[str] = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    (block,) = (block for block in blocks if word in block)
    return block


class Installation:
    def __init__(self, kubelet: Kubelet) -> None:
        self.kubelet, self.folder = kubelet, kubelet.folder
        (self.folder / "deploy").symlink_to(REPOSITORY / "deploy")
        self.run(f"kubectl create namespace {kubelet.namespace}")
        self.run(f"kubectl config set-context --current --namespace {kubelet.namespace}")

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
        self.run(page_commands("openssl").replace("namespace=default", f"namespace={self.kubelet.namespace}"))
        (self.folder / "values.json").write_text(json.dumps({"tls": {"secret": "mandoline"}} | values))
        script = page_commands("helm install").replace("deploy/chart", f"{chart} --values values.json")
        script = script.replace("--job kv", " ".join(f"--job {job}" for job in jobs))
        lines = script.replace("proxies kv;", f"proxies {' '.join(jobs)};").splitlines()
        self.run("\n".join(line for line in lines if not line.startswith(("skopeo", "kubectl run"))))
        self.wait_for_pods()

    def wait_for_pods(self) -> None:
        self.run("kubectl rollout status statefulset/assigner statefulset/kv deployment/proxy")

    def operate(self, arguments: str) -> str:
        """Runs an operator's command. Like `kubectl port-forward`, it calls the loopback address of assigner-0."""
        network = self.kubelet.containers["assigner-0"].network
        return self.run(
            f"ip netns exec {network} mandoline {arguments} --token-file access/operators.token --tls-ca ca.pem"
        )

    def endpoint(self, prefix: str, port: int) -> str:
        """Returns the address of the newest pod whose name begins so."""
        address = [one.address for name, one in self.kubelet.containers.items() if name.startswith(prefix)][-1]
        return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"

    def wait_for_answer(self, request: str, answer: str) -> None:
        """Repeats a request until its answer has this text. `request` has the arguments of curl."""
        until(request, lambda: answer in self.attempt(f"curl --silent --fail --noproxy '*' {request}").stdout)

    def check_proxy(self) -> None:
        url = f"{self.endpoint('proxy-', 8080)}/kv/greeting"
        self.wait_for_answer(f"-X PUT -d hello {url} --next --noproxy '*' {url}", "hello")

    def show_logs(self) -> None:
        print(self.attempt("kubectl get pods; tail -n 8 */log").stdout)
