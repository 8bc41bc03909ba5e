"""What a reader does in Quick start, and what the text promises."""

from common_steps import expect_read_only, start_dev
from markdown import blocks
from reader import Reader, expect
from test_kinds import Other, Test

PAGE = "docs/quick-start.md"


def quick_start(reader: Reader) -> None:
    lose_a_count_in_a_move(reader)
    keep_a_count_through_moves_and_a_deploy(reader)


def lose_a_count_in_a_move(reader: Reader) -> None:
    reader.follow("createServer")
    start_dev(reader, reader.take("--key").text)
    (shown,) = (block.text for block in blocks(PAGE) if "is ready" in block.text)
    assert shown.partition(" s: ")[2] in reader.run("cat ../dev")

    assert reader.follow("for user").split() == ["1", "2", "3", "1"]
    expect_read_only(reader, "ann", 3)
    expect(reader.follow("explain"), "^key +ann$", "^hash +482c89484cbd62c8$", r"^task +server-\d ")
    expect(reader.follow("drain"), "lost the state of", "^1$")
    assert "left slices behind" not in reader.run("kill -INT $!; wait $!; cat ../dev; rm ../dev")


def keep_a_count_through_moves_and_a_deploy(reader: Reader) -> None:
    reader.follow("/_keys")
    reader.follow("hook: /_keys")
    start_dev(reader, reader.take("--shuffle").text)
    assert reader.follow("for n").split() == list("12345678")
    expect_read_only(reader, "ann", 8)

    # Each task has been drained once by then, so the key has certainly moved.
    reader.wait_until("[ $(grep -c 'moved all keys' ../dev) -ge 3 ]")
    expect(reader.follow("reload"), "^127.0.0.1:7503: reloaded in", "^visit 9$")
    reader.run("kill -INT $!; wait $!; rm ../dev")
    start_dev(reader, "mandoline dev --service service.yaml")
    expect(reader.run("curl -fsS -X POST http://127.0.0.1:8080/ann"), "^visit 10$")
    reader.run("kill -INT $!; wait $!")


TESTS = [
    Test(quick_start, "rooms", [PAGE]),
]

OTHERS: list[Other] = []
