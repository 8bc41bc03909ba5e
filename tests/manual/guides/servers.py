"""What a reader does in the guides to servers of any language, and what the text promises."""

import json
import re

from common_steps import expect_read_only, start_dev
from markdown import ROOT, blocks
from reader import ASK, Reader, expect
from test_kinds import Other, Test

IN_PYTHON = "docs/keep-state.md#in-python"
WITH_HANDLERS = "docs/hook.md#a-server-without-a-package"
# The servers are the children of the gates, which are the children of `dev`.
KILL_SERVERS = 'pkill -KILL -P "$(pgrep -d , -P $!)"'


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


def keep_state_in_python(reader: Reader) -> None:
    # The package must stay out of the environment that the steps share. For the first variable, 0 makes pip build
    # with the tools that the step has installed.
    reader.run(r"""
        export PIP_NO_BUILD_ISOLATION=0 PIP_NO_INDEX=1 PIP_PREFIX=$PWD/installed
        export PYTHONPATH=$PIP_PREFIX/lib/python$(python3 -V | grep -oP '3\.\d+')/site-packages""")
    install_from_clone(reader, "pip install")
    reader.follow("alarm_at=")
    count_through_crash_and_alarm(reader, reader.take("mandoline dev").text)


def keep_state_in_node(reader: Reader) -> None:
    reader.run("export npm_config_offline=true npm_config_update_notifier=false")
    install_from_clone(reader, "npm install")
    reader.follow("alarmAt:")
    dev = reader.take("mandoline dev").text

    # The section sends its reader back to the requests of the other one.
    reader.open([block for block in blocks(IN_PYTHON) if "curl" in block.text])
    count_through_crash_and_alarm(reader, dev)


def install_from_clone(reader: Reader, words: str) -> None:
    reader.run(reader.take(words).text.replace("/path/to/mandoline", f"'{ROOT}'"))


def count_through_crash_and_alarm(reader: Reader, dev: str) -> None:
    start_dev(reader, dev)
    expect(reader.run("cat ../dev"), "job app on 3 of your servers", "proxy +http://127.0.0.1:8080")
    counts = [json.loads(line) for line in reader.follow("for n in").splitlines()]
    assert [it["count"] for it in counts] == [1, 2, 3], counts

    # The reader replaces the page's process id by the last one in the output.
    owner = counts[-1]["process"]
    after_crash = json.loads(reader.run(re.sub(r"-KILL \d+", f"-KILL {owner}", reader.take("kill -KILL").text)))
    assert after_crash["count"] == 3 and after_crash["process"] != owner, after_crash
    wait_for_replacements(reader, 1)

    # The key gets no request between these two, so only the store can have brought the alarm through the restart.
    expect(reader.follow("reset?seconds="), '"count":3')
    restart_dev(reader, dev)
    reader.wait_until("grep -q 'alarm: the count was 3' ../dev ../log")
    expect(reader.follow("curl"), '"count":0')
    stop_dev(reader)


def wait_for_replacements(reader: Reader, count: int) -> None:
    """`dev` exits with 1 if it is stopped before it has replaced its dead servers."""
    reader.wait_until(f"[ $(grep -c 'starts again' ../dev) -ge {count} ]")
    reader.wait_until("[ $(mandoline task list app | grep -c ' serving ') = 3 ]")


def restart_dev(reader: Reader, dev: str) -> None:
    stop_dev(reader)
    reader.run("cat ../dev >>../log; rm ../dev")
    start_dev(reader, dev)


def stop_dev(reader: Reader) -> None:
    reader.run("kill -INT $!; wait $!")


def handlers_and_store(reader: Reader) -> None:
    reader.follow("createServer")
    dev = reader.take("mandoline dev").text
    start_dev(reader, dev)
    count_through_drains(reader)

    reader.run(KILL_SERVERS)
    wait_for_replacements(reader, 3)
    expect_read_only(reader, "ann", 2)
    restart_dev(reader, dev)
    expect_read_only(reader, "ann", 2)

    expect(reader.follow("store delete"), '^{"count":2}$')
    expect_read_only(reader, "ann", 0)
    stop_dev(reader)


def memory_only(reader: Reader) -> None:
    """Keep state says that the same server runs without a store."""
    reader.follow("createServer")
    start_dev(reader, reader.take("mandoline dev").text.replace(" -- ", " --carry -- "))
    count_through_drains(reader)
    assert not list(reader.folder.glob("*.sqlite*"))


def own_database(reader: Reader) -> None:
    reader.follow("createServer")
    start_dev(reader, reader.take("mandoline dev").text)
    reader.open([block for block in blocks(WITH_HANDLERS) if "task drain" in block.text])
    count_through_drains(reader)


def count_through_drains(reader: Reader) -> None:
    expect(reader.follow("task drain"), "^1$", *["is drained"] * 3, "^2$")
    expect_read_only(reader, "ann", 2)


def sessions(reader: Reader) -> None:
    """Python's file server stands in for the applications, which tests/sessions runs."""
    start_dev(reader, "mandoline dev --session-cookie server -- python3 -m http.server --bind 127.0.0.1 {port}")
    expect(reader.follow("explain"), "^key +[0-9a-f]{32}$", "^task +server-[123] at")
    expect(reader.follow("mandoline reload") + reader.log.read_text(), "for 1 live session")


TESTS = [
    Test(run_your_server, "rooms", ["docs/run-your-server.md"]),
    # That step installs FastAPI for the chat example.
    Test(keep_state_in_python, "llm", [IN_PYTHON]),
    Test(keep_state_in_node, "rooms", ["docs/keep-state.md#in-node"]),
    Test(handlers_and_store, "rooms", [WITH_HANDLERS, "docs/store.md"]),
    Test(memory_only, "rooms", [WITH_HANDLERS]),
    Test(own_database, "rooms", ["docs/hook.md#a-server-with-its-own-database"]),
    Test(sessions, "manual", ["docs/sessions.md"]),
]

OTHERS = [
    *(Other("docs/sessions.md", words, "tests/sessions/apps.test.mjs") for words in ["php -S", "streamlit run"]),
    Other("docs/sessions.md", "session_cookie:", "tests/sessions/moves.test.mjs"),
]
