"""What a reader does in Route requests, and what the text promises."""

from common_steps import start_dev
from reader import Reader, expect
from test_kinds import Other, Test


def first_proxy(reader: Reader) -> None:
    start_dev(reader, reader.take("mandoline dev").text)
    reader.follow("routes:")
    expect(reader.follow("proxy check"), r"^1 +/kv/\* .* job kv +path:1", "^proxy.yaml is valid")
    expect(reader.follow("-X PUT"), "^HTTP/1.1 200", r"^mandoline-task: kv-\d$", "^hello")
    expect(reader.follow("proxy explain"), r"/kv/\*", "lies at 1fc809e0902f8741", r"slice .* is served by kv-\d")
    expect(reader.run("curl -fsS http://127.0.0.1:7481/"), r"/kv/\*")
    expect(reader.follow("/other"), "^HTTP/1.1 404", "^proxy-status: .*destination_not_found", "has no route")


def move_a_service_in(reader: Reader) -> None:
    for words in "pool: servers", "x-canary":
        reader.follow(words)
        reader.run("mandoline proxy check proxy.yaml")


TESTS = [
    Test(first_proxy, "manual", ["docs/proxy.md#a-first-proxy"]),
    Test(move_a_service_in, "manual", ["docs/proxy.md#move-a-running-service-in"]),
]

OTHERS: list[Other] = []
