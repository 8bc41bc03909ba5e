"""An installation of the chart whose pods kubelet.py runs."""

from chart import TIMEOUT_SECONDS, Chart
from harness import Waiter
from kubelet import POLL_SECONDS, Kubelet

until = Waiter(TIMEOUT_SECONDS, POLL_SECONDS).until


class Installation(Chart):
    def __init__(self, kubelet: Kubelet) -> None:
        super().__init__(kubelet.folder, kubelet.namespace)
        self.kubelet = kubelet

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

    def at_gate(self, pod: str, path: str) -> str:
        """Returns the arguments of curl for a request to a gate, with the certificate of the proxies."""
        host = f"{pod.rpartition('-')[0]}.gate"
        identity = "--cacert ca.pem --cert proxy.pem --key proxy.key"
        return f"{identity} --connect-to '::{self.endpoint(pod, 9000)}' https://{host}{path}"

    def wait_for_answer(self, request: str, answer: str) -> None:
        """Repeats a request until its answer has this text. `request` has the arguments of curl."""
        until(request, lambda: answer in self.attempt(f"curl --silent --fail --noproxy '*' {request}").stdout)

    def check_proxy(self) -> None:
        url = f"{self.endpoint('proxy-', 8080)}/kv/greeting"
        self.wait_for_answer(f"-X PUT -d hello {url} --next --noproxy '*' {url}", "hello")

    def show_logs(self) -> None:
        print(self.attempt("kubectl get pods; tail -n 8 */log").stdout)
