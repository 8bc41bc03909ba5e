"""What a reader does on each page, and what the page promises."""

import re
import tomllib
from collections.abc import Callable
from textwrap import indent

from gated_examples import (
    chat,
    chat_with_store,
    counter_in_node,
    counter_in_python,
    game,
    game_with_store,
    mcp,
    work_list,
)
from markdown import ROOT, blocks
from reader import ASK, Reader, expect

CHAT = """-H 'x-session-id: ann' --json '{"messages": [{"role": "user", "content": "hi"}], "max_tokens": 2}'"""


def start_dev(reader: Reader, command: str = "mandoline dev") -> None:
    reader.run(f"{command.strip().partition('#')[0]} >../dev &")
    reader.run("until grep -qs 'is ready' ../dev; do kill -0 $!; sleep .2; done")


def expect_greeting(output: str) -> None:
    """The value comes back from the task that stored it."""
    expect(output, r"^mandoline-task: (kv-\d)$", "^HTTP/1.1 200", r"^mandoline-task: \1$", "^hello")


def readme(reader: Reader) -> None:
    # Cargo would build the program again, with other features than the tests have.
    reader.run("mkdir -p target/debug; ln -s $(command -v mandoline) target/debug")
    start_dev(reader, reader.take("cargo run -- ").text.replace("cargo run --", "target/debug/mandoline"))
    output = reader.follow("curl")
    expect_greeting(output)
    expect(output, r"^mandoline-task: (kv-\d)$", r"^task +\1 ")
    expect(reader.run("curl -fsS http://127.0.0.1:7400/ui/"), "<html")


def save_counter(reader: Reader) -> None:
    (counter,) = (block for block in blocks("docs/carry.md") if "createServer" in block.text)
    (reader.folder / "counter.mjs").write_text(counter.text)


def laptop(reader: Reader) -> None:
    save_counter(reader)
    start_dev(reader, reader.take("--key").text)
    (shown,) = (block.text for block in blocks("docs/laptop.md") if "is ready" in block.text)
    assert shown.partition(" s: ")[2] in reader.run("cat ../dev")
    expect(reader.follow("explain"), "^1$", r"^task +server-\d ")
    assert "left slices behind" not in reader.run("kill -INT $!; wait $!; cat ../dev; rm ../dev")
    reader.follow("carry: true")
    start_dev(reader, reader.take("--shuffle").text)
    assert reader.follow("for n").split() == list("12345678")
    reader.wait_until("[ $(grep -c 'moved all keys' ../dev) -ge 3 ]")
    expect(reader.follow("reload"), "^127.0.0.1:7503: reloaded in", "^visit 9$")
    reader.run("kill -INT $!; wait $!")


def in_your_program(reader: Reader) -> None:
    expect(reader.follow("job apply"), "job hello is at version 1")


def install(reader: Reader) -> None:
    reader.follow("--join")
    reader.follow("demo task")
    # A task that registers late gets its half of the keys a moment later.
    reader.wait_until(r"[ $(mandoline task list | grep -c ' [45].\..$') = 2 ]")
    output = reader.follow("mandoline status")
    expect_greeting(output)
    expect(output, "^n1 ", "^n2 ", "^n3 ", r"^kv-\d .* [45]\d\.\d$", r"^kv-\d .* [45]\d\.\d$")
    expect(reader.follow("task drain"), "^task +kv-1 .* since ")
    reader.follow("kill")
    reader.wait_until('[ -z "$(jobs -pr)" ]')


def adopt(reader: Reader) -> None:
    for words in "pool: servers", "x-canary":
        reader.follow(words)
        reader.run("mandoline proxy check proxy.yaml")


def kubernetes(reader: Reader) -> None:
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

    render = f"helm template mandoline '{ROOT}/deploy/chart' --values values.yaml"
    reader.follow("gates:")
    manifests = reader.run(render)
    expect(manifests, "--endpoint-slices.*my-server")
    expect(manifests, "^kind: StatefulSet\nmetadata:\n  name: rooms$")

    (values,) = (block for block in blocks("docs/deploy.md") if "gates:" in block.text)
    (reader.folder / "values.yaml").write_text(values.text + "    networkPolicy: {enabled: true}\n")
    expect(reader.run(render), r"^ {8}- podSelector:\n +matchLabels: \{app: counters}", "- --carry$")

    (values,) = (block for block in blocks("docs/picker.md") if "pickers:" in block.text)
    (reader.folder / "values.yaml").write_text(values.text)
    expect(reader.run(render), "^kind: InferencePool\nmetadata:\n  name: chat$", "name: chat-picker")


def update(reader: Reader) -> None:
    start_dev(reader)
    promised = "band: 2% -> 5%", "job apply --plan", "is at version 2", "spec of version 1 again", "slices would move"
    expect(reader.follow("job plan"), *promised)
    expect(reader.follow("task may-restart"), "kv-3 may restart")
    expect(reader.follow("curl"), '"may_restart":true')


def access(reader: Reader) -> None:
    expect(reader.follow("access init"), "[0-9a-f]{64}", "^carts +serve carts")
    reader.follow("callers:")
    expect(reader.run("mandoline access check access.yaml"), r"^ci +operate carts, write routes/carts\*")
    reader.follow("openssl")
    reader.run(f"""
        ip address add 10.0.0.1 dev lo
        mandoline assigner --init --listen 10.0.0.1:7400 --tls-ca ca.pem --tls-cert node.pem --tls-key node.key \\
          --peer-listen 10.0.0.1:7401 --access-file access/access.yaml --token-file access/nodes.token &
        {ASK} --cacert ca.pem https://10.0.0.1:7400/readyz
        mandoline status --assigners 10.0.0.1:7400 --tls-ca ca.pem --token-file access/operators.token""")


def operations(reader: Reader) -> None:
    start_dev(reader)
    expect(reader.follow("snapshot save"), "^1 job", "^kv ", "^1 job", "^kv ")


def agent(reader: Reader) -> None:
    expect(reader.follow("http.server"), "hello$", "^task .* at 127.0.0.1:900[01]")
    reader.follow("distributor")
    reader.run(f"{ASK} 127.0.0.1:7600/readyz")
    expect(reader.run(f"{ASK} 127.0.0.1:8081/greeting"), "^hello$")


def rooms(reader: Reader) -> None:
    reader.follow("createServer")
    expect(reader.follow("--gate"), "^1$")
    expect(reader.run("curl -fsS 127.0.0.1:8080/visits"), "^2$")


def carry(reader: Reader) -> None:
    reader.follow("createServer")
    start_dev(reader, reader.take("--carry").text)
    expect(reader.follow("task drain"), "^1$", *["is drained"] * 3, "^2$")


def deploy(reader: Reader) -> None:
    save_counter(reader)
    expect(reader.follow("--carry"), "^1$")
    expect(reader.follow("sed"), "^started the new server", "^the new server is healthy", "^reloaded in", "^visit 2$")
    expect(reader.follow("oops"), "^visit 3$")
    expect(reader.log.read_text(), r"^  \| Error: oops$", "^the old server serves on, and nothing is lost$")


def proxy(reader: Reader) -> None:
    start_dev(reader)
    reader.follow("routes:")
    expect(reader.follow("proxy check"), "^HTTP/1.1 200", r"^mandoline-task: kv-\d$", "^hello")
    expect(reader.follow("proxy explain"), r"/kv/\*", "lies at 1fc809e0902f8741", r"slice .* is served by kv-\d")
    expect(reader.run("curl -fsS http://127.0.0.1:7481/"), r"/kv/\*")


def llm_and_picker(reader: Reader) -> None:
    reader.run(f"""
        python3 '{ROOT}/examples/llm/tiny_model.py' ../tiny.gguf
        for port in 8001 8002; do
          llama-server --model ../tiny.gguf --threads 1 --metrics --host 127.0.0.1 --port $port &
          {ASK} 127.0.0.1:$port/health
        done""")
    reader.follow("name: chat")
    reader.follow("--key llm-session")
    reader.wait_until("[ $(mandoline task list | grep -c serving) = 2 ]")
    expect(reader.run(f"{ASK} {CHAT} 127.0.0.1:8080/v1/chat/completions"), '"choices"')

    reader.run(f"ln -s '{ROOT}/examples' .")
    reader.follow("envoy")
    # Envoy answers 500 until its health check has found the picker.
    reader.wait_until("curl -fs 127.0.0.1:8000/v1/models")
    expect(reader.run(f"curl -fsS {CHAT} 127.0.0.1:8000/v1/chat/completions"), '"choices"')


def regions(reader: Reader) -> None:
    reader.follow("name: shop")
    reader.run("mandoline job validate shop.yaml")
    ann, zoe, ann_later, zoe_later = reader.follow("--gateway").split("HTTP/1.1 ")[1:]
    expect(ann, r"\A2", "^mandoline-task: eu-0$")
    expect(zoe, r"\A2", "^mandoline-task: us-0$")
    assert len(re.findall(r"1\.1 \S", "".join(re.findall("(?m)^via: .*", zoe)))) == 2, zoe
    expect(ann_later, r"\A200", "^pears")
    expect(zoe_later, r"\A503", "region us")


def testing(reader: Reader) -> None:
    wanted = tomllib.loads(reader.take("[dev-dependencies]").text)["dev-dependencies"]["mandoline"]
    manifest = tomllib.loads((ROOT / wanted["path"].removeprefix("../mandoline/") / "Cargo.toml").read_text())
    assert manifest["package"]["name"] == "mandoline", wanted
    assert set(wanted["features"]) <= set(manifest["features"]), wanted


# Each test, with the step of .ci/steps that has its programs, and the pages that it follows.
TESTS: list[tuple[Callable[[Reader], None], str, list[str]]] = [
    (readme, "manual", ["README.md"]),
    (laptop, "rooms", ["docs/laptop.md"]),
    (in_your_program, "manual", ["docs/in-your-program.md"]),
    (install, "manual", ["docs/install.md"]),
    (adopt, "manual", ["docs/adopt.md"]),
    (kubernetes, "chart", ["docs/kubernetes.md"]),
    (update, "manual", ["docs/update.md"]),
    (access, "manual", ["docs/access.md"]),
    (operations, "manual", ["docs/operations.md"]),
    (agent, "manual", ["docs/agent.md"]),
    (rooms, "rooms", ["docs/rooms.md"]),
    (carry, "rooms", ["docs/carry.md"]),
    (deploy, "rooms", ["docs/deploy.md"]),
    (proxy, "manual", ["docs/proxy.md"]),
    (llm_and_picker, "llm", ["docs/llm.md", "docs/picker.md"]),
    (regions, "manual", ["docs/regions.md"]),
    (testing, "manual", ["docs/testing.md"]),
    (chat, "llm", ["examples/chat/README.md"]),
    (chat_with_store, "llm", ["examples/chat/README.md"]),
    (counter_in_node, "rooms", ["examples/counter/README.md"]),
    (counter_in_python, "rooms", ["examples/counter/README.md"]),
    (game, "rooms", ["examples/game/README.md"]),
    (game_with_store, "rooms", ["examples/game/README.md"]),
    (work_list, "rooms", ["examples/work-list/README.md"]),
    (mcp, "rooms", ["examples/mcp/README.md"]),
]
