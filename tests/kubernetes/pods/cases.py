"""What an installation of the chart must do. Each case gets an empty namespace."""

import json
import re
import shutil

from api import Object
from chart import page_commands
from harness import REPOSITORY
from installation import Installation, until

UPGRADE = "helm upgrade mandoline deploy/chart --reuse-values"
SERVER = ["python3", "-m", "http.server", "--bind", "127.0.0.1", "8000"]
GATE: Object = {"job": "files", "image": "files:0.2.0", "command": SERVER, "port": 8000, "key": "path:0", "replicas": 2}


def an_update_from_the_released_chart_keeps_the_cluster(chart: Installation) -> None:
    commit = chart.kubelet.programs["released"].parent.name
    chart.run(f"""
        mkdir released; git -C {REPOSITORY} archive {commit} deploy | tar -x -C released
        helm package released/deploy/chart --app-version released --destination released
        helm package deploy/chart""")
    chart.install("released/mandoline-0.1.1.tgz", {"gates": [GATE | {"replicas": 0}]}, jobs=("kv", "files"))
    chart.check_proxy()
    chart.operate("job apply - <<<'name: carts'")
    secrets = "kubectl get secrets --field-selector type=Opaque -o yaml"
    before = members(chart), chart.run(secrets)

    chart.run("helm upgrade mandoline mandoline-0.2.0.tgz --reset-then-reuse-values")
    chart.wait_for_pods()
    assert "released" not in chart.run("kubectl get statefulsets,deployments -o wide")
    assert (members(chart), chart.run(secrets)) == before
    assert "carts" in chart.operate("job list")
    assert chart.kubelet.fewest_assigners == 2
    chart.check_proxy()

    # A gate's image brings its own program, which may stay the released one.
    chart.operate("job apply - <<<'name: files'")
    old_gate = GATE | {"image": "files:released", "replicas": 1, "tlsMode": "none", "insecure": True}
    (chart.folder / "old.json").write_text(json.dumps({"gates": [old_gate]}))
    chart.run("helm upgrade mandoline mandoline-0.2.0.tgz --reuse-values --values old.json")
    chart.run("kubectl wait statefulset/files --for='jsonpath={.status.readyReplicas}=1' --timeout=5m")
    chart.wait_for_answer(f"{chart.endpoint('files-0', 9000)}/etc/", "Directory listing")
    check_steps_to_tls(chart, old_gate)


def check_steps_to_tls(chart: Installation, gate: Object) -> None:
    """A running gate gets to `mutual` only step by step, and then admits no caller without a certificate."""

    def upgrade(mode: str) -> str:
        values = {"gates": [gate | {"tlsMode": mode, "insecure": mode != "mutual"}]}
        (chart.folder / "step.json").write_text(json.dumps(values))
        return chart.attempt("helm upgrade mandoline mandoline-0.2.0.tgz --reuse-values --values step.json").stderr

    for mode, too_far in ("optional", "preferred"), ("preferred", "mutual"):
        assert f"to {too_far}. Give it the tlsMode" in upgrade(too_far)
        assert "Error" not in upgrade(mode)
    chart.wait_for_answer(chart.at_gate("files-0", "/etc/"), "Directory listing")
    optional = chart.kubelet.containers["files-0"]
    assert "Error" not in upgrade("mutual")
    until("the new pod", lambda: chart.kubelet.containers["files-0"] is not optional)
    chart.wait_for_answer(chart.at_gate("files-0", "/etc/"), "Directory listing")
    chart.wait_for_answer(f"--no-fail {chart.endpoint('files-0', 9000)}/etc/", "this gate needs TLS")


def an_update_while_an_assigner_is_down_keeps_the_majority(chart: Installation) -> None:
    chart.install("deploy/chart", {})
    chart.check_proxy()
    chart.operate("job apply - <<<'name: carts'")
    others = [chart.kubelet.containers[name].process for name in ("assigner-1", "assigner-2")]
    lost = chart.kubelet.containers["assigner-0"]
    shutil.rmtree(lost.disk / "assigner")
    lost.kill()
    until("assigner-0 to miss its disk", lambda: "its disk is lost" in (lost.root / "log").read_text())
    chart.run("kubectl wait statefulset/assigner --for='jsonpath={.status.readyReplicas}=2' --timeout=5m")

    refused = chart.attempt(f"{UPGRADE} --set assigner.join=assigner-1")
    assert "would stop assigner-1 while others are not ready (assigner-0)" in refused.stderr, refused
    # This one leaves the assigners as they are.
    chart.run(f"{UPGRADE} --set proxy.replicas=1 --dry-run=server")

    chart.run(page_commands("OnDelete"))
    chart.wait_for_pods()
    assert all(process and process.poll() is None for process in others)
    assert chart.kubelet.fewest_assigners == 2
    until("three votes", lambda: [number for _, number, _ in members(chart)] == [2, 3, 4])
    assert "carts" in chart.operate("job list")


def all_kinds_of_pods_work_with_ipv6_and_the_names_for_other_namespaces(chart: Installation) -> None:
    values: Object = {
        "ipFamilies": ["IPv6"],
        "access": {"namespaces": ["shop"]},
        "gates": [GATE | {"args": ["--label=zone=far"]}],
        "pickers": [{"job": "kv", "replicas": 1, "gateway": {"podLabels": {"app": "gateway"}}}],
    }
    chart.install("deploy/chart", values, jobs=("kv", "files", "counters"))
    chart.check_proxy()

    chart.operate("job apply - <<<'{name: files, consistency: exclusive}'")
    routes = [{"job": "kv", "key": "path:1"}, {"host": "files", "job": "files", "key": "path:0"}]
    (chart.folder / "routes.json").write_text(json.dumps({"proxy": {"config": {"routes": routes}}}))
    # A real kubelet would update the file of the running proxies.
    chart.run(f"{UPGRADE} --values routes.json; kubectl rollout restart deployment/proxy")
    chart.run("kubectl wait statefulset/files --for='jsonpath={.status.readyReplicas}=2' --timeout=5m")
    tasks = chart.operate("job get files --json")
    assert chart.endpoint("files-0", 9000) in tasks and '"far"' in tasks, tasks

    chart.wait_for_answer(f"-H 'host: files' {chart.endpoint('proxy-', 8080)}/etc/", "Directory listing")
    chart.wait_for_answer(f"--no-fail {chart.endpoint('proxy-', 7480)}/api/state", "other machines get only")

    chart.run("kubectl rollout status deployment/kv-picker")
    picked = ask_picker(chart)
    assert any(chart.endpoint(f"kv-{index}", 9000).encode() in picked for index in range(3)), picked
    certificate = chart.run("kubectl get secret kv-picker -o 'jsonpath={.data.tls\\.crt}'")
    assert f"tls.crt: {certificate}" in chart.run(f"{UPGRADE} --dry-run=server"), "an update replaces the certificate"
    check_store(chart, values["gates"])
    check_bad_image(chart)


def check_store(chart: Installation, gates: list[Object]) -> None:
    """Adds a gate with a store, which binds its job. A count outlasts a crash, and the command from Helm works."""
    # PostgreSQL does not run as root. It ends with the namespaces of this test.
    postgres = "unshare --map-user=65534 --map-group=65534 $MANDOLINE_POSTGRES"
    host = f"{chart.kubelet.prefix}1"
    chart.run(f"""
        {postgres}/initdb --no-sync --no-locale --username gates --pwfile <(echo swordfish) database
        echo 'host all all all scram-sha-256' >database/pg_hba.conf
        {postgres}/pg_ctl start -D database -l database/log -o "-F -k '' -h {host}"
        echo 'postgres://gates:swordfish@[{host}]/postgres?sslmode=disable' >url
        kubectl create secret generic counters-store --from-file=url""")
    chart.operate("job apply - <<<'{name: counters, consistency: exclusive}'")

    server = ["python3", "-c", (REPOSITORY / "examples/counter/counter.py").read_text()]
    gate = {"job": "counters", "image": "counters:0.2.0", "command": server, "key": "path:0", "hook": "/_keys"}
    gate_with_store = gate | {"replicas": 1, "storeSecret": {"name": "counters-store"}}
    (chart.folder / "store.json").write_text(json.dumps({"gates": [*gates, gate_with_store]}))
    notes = chart.run(f"{UPGRADE} --values store.json")

    until("the pod", lambda: "counters-0" in chart.kubelet.containers)
    url = chart.at_gate("counters-0", "/ann")
    chart.wait_for_answer(url, "0")
    count = f"curl --silent --show-error --fail --noproxy '*' -X POST {url}"
    assert chart.run(count) == "1\n"
    chart.kubelet.containers["counters-0"].kill()
    chart.wait_for_answer(url, "\n")
    assert chart.run(count) == "2\n"

    (bind,) = re.findall(r"MANDOLINE_STORE=.*\n.*", notes)
    network = chart.kubelet.containers["assigner-0"].network
    assert "already" in chart.run(bind.replace("mandoline store", f"ip netns exec {network} mandoline store"))
    assert "swordfish" not in chart.run("helm get all mandoline; kubectl get pods -o yaml; cat counters-0.*/log")


def check_bad_image(chart: Installation) -> None:
    """Rolls out a server that never listens. The first pod does not get ready, so the other one serves all keys."""
    first, second = (chart.kubelet.containers[f"files-{index}"] for index in range(2))
    (chart.folder / "bad.json").write_text(json.dumps({"gates": [GATE | {"command": ["sleep", "600"]}]}))
    chart.run(f"{UPGRADE} --values bad.json")
    until("the new pod", lambda: chart.kubelet.containers["files-1"] is not second)
    chart.wait_for_answer(f"{chart.endpoint('files-1', 7490)}/livez", "ok")
    chart.wait_for_answer(f"--no-fail {chart.endpoint('files-1', 7490)}/readyz", "no server is healthy")
    bad = chart.kubelet.containers["files-1"]
    assert bad.passes(bad.spec["livenessProbe"]) and not bad.passes(bad.spec["readinessProbe"])
    for key in "etc", "usr", "dev", "tmp", "access":
        chart.wait_for_answer(chart.at_gate("files-0", f"/{key}/"), "Directory listing")
    assert chart.kubelet.containers["files-0"] is first and "files-1" not in chart.kubelet.ready


def members(chart: Installation) -> list[tuple[str, int, str]]:
    """Returns the cluster's id, the number and the address of each assigner that has a vote."""
    status = json.loads(chart.operate("cluster status --json"))
    return [(status["cluster"], node["node"], node["peer_address"]) for node in status["nodes"] if node["voter"]]


def ask_picker(chart: Installation) -> bytes:
    """Calls as a gateway does: by TLS that it does not verify, and without a token. Returns the picker's messages."""

    def field(number: int, content: bytes) -> bytes:
        return bytes([number << 3 | 2, len(content)]) + content

    # Envoy's ProcessingRequest, with the headers of a request that has no body.
    headers = {b":method": b"GET", b":path": b"/", b"x-session-id": b"ann"}
    header_map = b"".join(field(1, field(1, name) + field(3, value)) for name, value in headers.items())
    message = field(2, field(1, header_map) + b"\x18\x01")
    (chart.folder / "request").write_bytes(len(message).to_bytes(5) + message)
    url = f"https://{chart.endpoint('kv-picker-', 9002)}/envoy.service.ext_proc.v3.ExternalProcessor/Process"
    options = "--insecure --http2 -H content-type:application/grpc --data-binary @request --output response"
    chart.run(f"curl --silent --show-error --noproxy '*' {options} {url}")
    return (chart.folder / "response").read_bytes()


# Each case, and the beginning of its pods' addresses.
CASES = [
    (an_update_from_the_released_chart_keeps_the_cluster, "10.1.1."),
    (an_update_while_an_assigner_is_down_keeps_the_majority, "10.1.2."),
    (all_kinds_of_pods_work_with_ipv6_and_the_names_for_other_namespaces, "fd00:3::"),
]
