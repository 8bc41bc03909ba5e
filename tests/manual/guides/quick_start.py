"""What a reader does in Quick start, and what the text promises."""

from common_steps import save_counter, start_dev
from markdown import blocks
from reader import Reader, expect
from test_kinds import Other, Test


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


TESTS = [
    Test(laptop, "rooms", ["docs/laptop.md"]),
]

OTHERS: list[Other] = []
