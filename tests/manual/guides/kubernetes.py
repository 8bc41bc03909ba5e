"""What a reader does in Run on Kubernetes, and what the text promises."""

import re
from textwrap import indent

from markdown import ROOT, blocks
from reader import ASK, Reader, expect
from test_kinds import Other, Test

KUBERNETES = "docs/kubernetes.md"


def kubernetes(reader: Reader) -> None:
    render = f"helm template mandoline '{ROOT}/deploy/chart' --values values.yaml"
    reader.follow("gates:")
    manifests = reader.run(render)
    expect(manifests, "^kind: StatefulSet\nmetadata:\n  name: rooms$")
    expect(manifests, 'name: "rooms-store"')
    expect(manifests, "^ +routes:\n +- job: rooms$")
    reader.follow("agents:")
    expect(reader.run(render), "--endpoint-slices.*my-server")

    sidecar = reader.take("name: agent").text
    pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: kv-0}\nspec:\n  containers:\n"
    (reader.folder / "pod.yaml").write_text(pod + indent(sidecar, "    "))
    (arguments,) = re.findall(r"args: \[(.*)\]", sidecar)
    reader.run(f"""
        kubernetes-validate --strict --quiet --no-warn pod.yaml
        mandoline assigner --init &
        {ASK} 127.0.0.1:7400/readyz
        echo 'name: kv' | mandoline job apply -
        touch livez
        python3 -m http.server --bind 127.0.0.1 9000 &
        mandoline {arguments.replace(",", "").replace("$(POD_IP)", "127.0.0.2")} &""")
    reader.wait_until("mandoline task list | grep -q '127.0.0.2:9000 *serving'")

    (values,) = (block for block in blocks("docs/deploy.md") if "gates:" in block.text)
    (reader.folder / "values.yaml").write_text(values.text)
    expect(reader.run(render), r"^ {8}- podSelector:\n +matchLabels: \{app: counters}", 'name: "counters-store"')

    (values,) = (block for block in blocks("docs/llm.md") if "pickers:" in block.text)
    (reader.folder / "values.yaml").write_text(values.text)
    expect(reader.run(render), "^kind: InferencePool\nmetadata:\n  name: chat$", "name: chat-picker")


TESTS = [
    Test(kubernetes, "chart", ["docs/kubernetes.md"]),
]

OTHERS = [
    # The step `chart` leaves out `skopeo` and `kubectl run`, because they need a registry.
    Other(KUBERNETES, "helm install", "tests/kubernetes/pods/chart.py"),
    Other(KUBERNETES, "CN=assigner", "tests/kubernetes/pods/chart.py"),
    Other(KUBERNETES, "CN=proxy", "tests/kubernetes/pods/chart.py"),
    Other(KUBERNETES, "CN=gate", "tests/kubernetes/pods/chart.py"),
    Other(KUBERNETES, "OnDelete", "tests/kubernetes/pods/cases.py"),
    Other(KUBERNETES, "preStop", "tests/processes/kubernetes.rs"),
]
