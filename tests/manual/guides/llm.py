"""What a reader does in LLM routing, and what the text promises."""

from markdown import ROOT
from reader import ASK, Reader, expect
from test_kinds import Other, Test

CHAT = """-H 'x-session-id: ann' --json '{"messages": [{"role": "user", "content": "hi"}], "max_tokens": 2}'"""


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


TESTS = [
    Test(llm_and_picker, "llm", ["docs/llm.md"]),
]

OTHERS = [
    # The step `llm` follows this page, but only the step `chart` has Helm.
    Other("docs/llm.md", "pickers:", "tests/manual/guides/kubernetes.py"),
    # Nobody applies this route, because it needs the Gateway API and a gateway's controller.
    Other("docs/llm.md", "kind: HTTPRoute", None),
]
