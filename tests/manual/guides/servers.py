"""What a reader does in the guides to servers of any language, and what the text promises."""

from common_steps import expect_read_only, start_dev
from reader import ASK, Reader, expect
from test_kinds import Other, Test


def run_your_server(reader: Reader) -> None:
    expect(reader.follow("assigner --init"), "^job web is at version 1$")
    reader.follow("http.server")
    expect(reader.follow("explain"), "hello$", "^task .* at 127.0.0.1:900[01]")
    reader.follow("kill $proxy")

    reader.follow("createServer")
    expect(reader.follow("--gate"), "^1$")
    expect(reader.run("curl -fsS -X POST 127.0.0.1:8080/ann"), "^2$")
    # A person is slower than the second gate's start. The first drain needs that gate. If it comes after
    # `ann`, the first one's phase also says that this key stays.
    reader.wait_until("[ $(mandoline task list | grep -c '^counter-.* serving[ ,]') = 2 ]")
    expect_read_only(reader, "ann", 2)
    expect(reader.follow("task drain"), "lost the state of 1 key", "^exit code 1$", "^1$")

    reader.follow("distributor")
    reader.run(f"{ASK} 127.0.0.1:7600/readyz")
    expect(reader.run(f"{ASK} 127.0.0.1:8081/greeting"), "^hello$")
    reader.follow("kill $(jobs -p)")


def count_through_drains(reader: Reader) -> None:
    """Both ways to keep state have the same three steps."""
    reader.follow("createServer")
    start_dev(reader, reader.take("mandoline dev").text)
    expect(reader.follow("task drain"), "^1$", *["is drained"] * 3, "^2$")
    expect_read_only(reader, "visits", 2)


def sessions(reader: Reader) -> None:
    """Python's file server stands in for the applications, which tests/sessions runs."""
    start_dev(reader, "mandoline dev --session-cookie server -- python3 -m http.server --bind 127.0.0.1 {port}")
    expect(reader.follow("explain"), "^key +[0-9a-f]{32}$", "^task +server-[123] at")
    expect(reader.follow("mandoline reload") + reader.log.read_text(), "for 1 live session")


TESTS = [
    Test(run_your_server, "rooms", ["docs/run-your-server.md"]),
    Test(count_through_drains, "rooms", ["docs/keep-state.md#save-the-state-in-a-hook"]),
    Test(count_through_drains, "rooms", ["docs/keep-state.md#let-the-gate-carry-the-state"]),
    Test(sessions, "manual", ["docs/sessions.md"]),
]

OTHERS = [
    *(Other("docs/sessions.md", words, "tests/sessions/apps.test.mjs") for words in ["php -S", "streamlit run"]),
    Other("docs/sessions.md", "session_cookie:", "tests/sessions/moves.test.mjs"),
]
