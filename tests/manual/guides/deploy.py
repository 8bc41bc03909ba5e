"""What a reader does in Deploy and upgrade, and what the text promises."""

from common_steps import save_counter, start_dev
from reader import Reader, expect
from test_kinds import Other, Test


def deploy(reader: Reader) -> None:
    save_counter(reader)
    expect(reader.follow("--carry"), "^1$")
    expect(reader.follow("sed"), "^started the new server", "^the new server is healthy", "^reloaded in", "^visit 2$")
    expect(reader.follow("oops"), "^visit 3$")
    expect(reader.log.read_text(), r"^  \| Error: oops$", "^the old server serves on, and nothing is lost$")


def update(reader: Reader) -> None:
    start_dev(reader)
    promised = "band: 2% -> 5%", "job apply --plan", "is at version 2", "spec of version 1 again", "slices would move"
    expect(reader.follow("job plan"), *promised)
    expect(reader.follow("task may-restart"), "kv-3 may restart")
    expect(reader.follow("curl"), '"may_restart":true')


TESTS = [
    Test(deploy, "rooms", ["docs/deploy.md"]),
    Test(update, "manual", ["docs/update.md"]),
]

OTHERS = [
    Other("docs/deploy.md", "gates:", "tests/manual/guides/kubernetes.py"),
]
