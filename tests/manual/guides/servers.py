"""What a reader does in the guides to servers of any language, and what the text promises."""

from common_steps import start_dev
from reader import ASK, Reader, expect
from test_kinds import Other, Test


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


TESTS = [
    Test(agent, "manual", ["docs/agent.md"]),
    Test(rooms, "rooms", ["docs/rooms.md"]),
    Test(carry, "rooms", ["docs/carry.md"]),
]

OTHERS = [
    *(Other("docs/sessions.md", words, "tests/sessions/apps.test.mjs") for words in ["php -S", "streamlit run"]),
    Other("docs/sessions.md", "session_cookie:", "tests/sessions/moves.test.mjs"),
]
