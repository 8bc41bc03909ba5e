"""What a reader does in Route requests, and what the text promises."""

from common_steps import start_dev
from reader import Reader, expect
from test_kinds import Other, Test


def proxy(reader: Reader) -> None:
    start_dev(reader)
    reader.follow("routes:")
    expect(reader.follow("proxy check"), "^HTTP/1.1 200", r"^mandoline-task: kv-\d$", "^hello")
    expect(reader.follow("proxy explain"), r"/kv/\*", "lies at 1fc809e0902f8741", r"slice .* is served by kv-\d")
    expect(reader.run("curl -fsS http://127.0.0.1:7481/"), r"/kv/\*")


def adopt(reader: Reader) -> None:
    for words in "pool: servers", "x-canary":
        reader.follow(words)
        reader.run("mandoline proxy check proxy.yaml")


TESTS = [
    Test(proxy, "manual", ["docs/proxy.md"]),
    Test(adopt, "manual", ["docs/adopt.md"]),
]

OTHERS: list[Other] = []
