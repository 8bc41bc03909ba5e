"""What the chart must do on a real node. No rollout may fail a request, cut an answer, or lose a turn."""

import json
import subprocess
import time
from collections.abc import Callable

from api import Object
from chart import Chart
from chat import call, talking
from harness import Waiter
from machine import NODE_PORT

# Only a test that hangs reaches this limit.
until = Waiter(timeout_seconds=900, poll_seconds=2).until
SESSIONS = 8
# The default requests of proxies do not fit two cores.
SMALL: Object = {"resources": {"requests": {"cpu": "200m"}}}
GATE: Object = {
    **SMALL,
    "job": "chat",
    "command": ["python3", "server.py"],
    "key": "path:1",
    "hook": "/_keys",
    "args": ["--carry"],
}
ROUTES = [
    {"path": "/sessions", "methods": ["POST"], "job": "chat", "key": "path:1", "new_key": True},
    {"path": "/sessions/*", "job": "chat", "key": "path:1"},
]


def install(chart: Chart) -> None:
    until("the node", lambda: " Ready " in chart.run("kubectl get nodes"))
    proxy = {"service": {"type": "NodePort"}}
    chart.install("deploy/chart", {"proxy": SMALL | proxy}, jobs=("kv", "chat"))
    ports = json.dumps({"spec": {"ports": [{"port": 80, "nodePort": NODE_PORT}]}})
    chart.run(f"kubectl patch service proxy --patch '{ports}'")
    url = f"http://127.0.0.1:{NODE_PORT}/kv/greeting"
    # The node opens the changed port a moment later. Any response shows that, even an error. From then on, no request
    # may fail.
    until("the node's port", lambda: chart.attempt(f"curl --max-time 10 http://127.0.0.1:{NODE_PORT}").returncode == 0)
    curl = "curl -fsS --max-time 10"
    assert chart.run(f"{curl} -X PUT -d hello {url}; {curl} {url}") == "hello"
    operate(chart, "job apply - <<<'{name: chat, consistency: exclusive}'")
    set_image(chart, "1")
    wait_for(chart, "statefulset/chat")
    # The kubelet brings the changed routes to each proxy within about a minute.
    until("the routes", lambda: all(call(NODE_PORT, "POST", "/sessions")[0] == 201 for _ in range(20)))
    assert "needs TLS" in get_in_pod(chart, "chat-0", 9000, "/sessions/ann")
    print(chart.run("kubectl get pods"), operate(chart, "status"), sep="", flush=True)


def check(chart: Chart, rollout: Callable[[Chart], None]) -> None:
    began = time.monotonic()
    with talking(NODE_PORT, SESSIONS) as verdicts:
        rollout(chart)
    print(f"{rollout.__name__}: {dict(verdicts)} in {time.monotonic() - began:.0f} s", flush=True)
    assert set(verdicts) == {"whole"}, operate(chart, "status")


def a_new_image(chart: Chart) -> None:
    set_image(chart, "2")
    wait_for(chart, "statefulset/chat")
    assert all(container(chart, f"chat-{index}")["image"].endswith(":2") for index in range(3))


def an_image_that_crashes(chart: Chart) -> None:
    check_bad_image(chart, "crashing", lambda: container(chart, "chat-2").get("restartCount", 0) >= 2)


def an_image_that_refuses_the_memory(chart: Chart) -> None:
    check_bad_image(chart, "refusing", lambda: "rejects the state" in get_in_pod(chart, "chat-2", 7490, "/readyz"))


def new_proxies(chart: Chart) -> None:
    chart.run("kubectl rollout restart deployment/proxy")
    wait_for(chart, "deployment/proxy")
    until("the old proxies to end", lambda: "Terminating" not in chart.run("kubectl get pods"))


def new_assigners(chart: Chart) -> None:
    chart.run("kubectl rollout restart statefulset/assigner")
    wait_for(chart, "statefulset/assigner")


def check_bad_image(chart: Chart, tag: str, has_failed: Callable[[], bool]) -> None:
    """The rollout stops at the first pod. Then it goes back, as docs/deploy.md says."""
    others = [container(chart, name)["containerID"] for name in ("chat-0", "chat-1")]
    set_image(chart, tag)
    until("the new pod to fail", has_failed)
    assert chart.attempt("kubectl wait pod/chat-2 --for=condition=Ready --timeout=45s").returncode == 1
    set_image(chart, "2")
    chart.run("kubectl delete pod chat-2")
    wait_for(chart, "statefulset/chat")
    assert [container(chart, name)["containerID"] for name in ("chat-0", "chat-1")] == others


def set_image(chart: Chart, tag: str) -> None:
    gate = GATE | {"image": f"registry.example/chat:{tag}"}
    values = {"gates": [gate], "proxy": {"config": {"routes": ROUTES}}}
    (chart.folder / "gates.json").write_text(json.dumps(values))
    chart.run("helm upgrade mandoline deploy/chart --reuse-values --values gates.json --set sample.enabled=false")


def wait_for(chart: Chart, workload: str) -> None:
    until(workload, lambda: chart.attempt(f"kubectl rollout status {workload} --timeout=1m").returncode == 0)


def container(chart: Chart, pod: str) -> Object:
    """Returns the status of a pod's container, which is empty while there is none."""
    found = chart.run(f"kubectl get pod {pod} --ignore-not-found -o 'jsonpath={{.status.containerStatuses[0]}}'")
    status: Object = json.loads(found or "{}")
    return status


def get_in_pod(chart: Chart, pod: str, port: int, path: str) -> str:
    """Returns the answer to a GET in plain text, or nothing if the pod does not run."""
    script = (
        f"import socket; peer = socket.create_connection(('127.0.0.1', {port})); "
        rf"peer.sendall(b'GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n'); print(peer.makefile().read())"
    )
    return chart.attempt(f'kubectl exec {pod} -- python3 -Sc "{script}"').stdout


def operate(chart: Chart, arguments: str) -> str:
    """Runs an operator's command, as docs/kubernetes.md says."""
    with subprocess.Popen(["kubectl", "port-forward", "assigner-0", "7400"], stdout=subprocess.PIPE) as forward:
        try:
            assert forward.stdout and b"Forwarding" in forward.stdout.readline()
            return chart.run(f"mandoline {arguments} --token-file access/operators.token --tls-ca ca.pem")
        finally:
            forward.kill()


ROLLOUTS = [a_new_image, an_image_that_crashes, an_image_that_refuses_the_memory, new_proxies, new_assigners]
