"""What a reader does in Deploy and upgrade, and what the text promises."""

from common_steps import save_counter, start_dev
from reader import Reader, expect
from test_kinds import Other, Test


def reload(reader: Reader) -> None:
    save_counter(reader)
    expect(reader.follow("--hook"), "^1$")
    expect(reader.follow("sed"), "^started the new server", "^the new server is healthy", "^reloaded in", "^visit 2$")
    expect(reader.follow("oops"), "^visit 3$")
    expect(reader.log.read_text(), r"^  \| Error: oops$", "^the old server serves on, and nothing is lost$")


def restart_and_change(reader: Reader) -> None:
    start_dev(reader)
    expect(reader.follow("task may-restart"), "kv-3 may restart")
    expect(reader.follow("curl"), '"may_restart":true')
    promised = "band: 2% -> 5%", "job apply --plan", "is at version 2", "spec of version 1 again", "slices would move"
    expect(reader.follow("job plan"), *promised)


TESTS = [
    Test(reload, "rooms", ["docs/deploy.md#try-a-reload"]),
    Test(restart_and_change, "manual", ["docs/deploy.md#the-restart-check", "docs/deploy.md#change-a-job-safely"]),
]

OTHERS = [
    Other("docs/deploy.md", "gates:", "tests/manual/guides/kubernetes.py"),
]
