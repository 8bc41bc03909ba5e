"""What a reader does with the examples that have a README, and what these promise."""

import json
import re
from dataclasses import replace
from itertools import groupby

from markdown import ROOT
from reader import ASK, Reader, expect
from test_kinds import Test

STATUS = "curl -s -o /dev/null -w '%{http_code}\\n'"
# The servers are the children of the gates, which are the children of `dev`.
KILL_SERVERS = 'pkill -KILL -P "$(pgrep -d , -P $dev)"'


def enter(reader: Reader, example: str) -> None:
    """Copies an example, as a user would. The step has installed its packages."""
    reader.run(f"cp -a '{ROOT}/examples/{example}/.' . && export npm_config_offline=true PIP_NO_INDEX=1")


def enter_with_npm_package(reader: Reader, example: str) -> None:
    """The example names mandoline-keys by a relative path, which is wrong in a copy."""
    enter(reader, example)
    package = ROOT / "bindings/keys/node"
    reader.run(f"npm pkg set 'dependencies.mandoline-keys=file:{package}'")
    reader.run(f"ln -sfn '{package}' node_modules/mandoline-keys")


def stop_with_memory(reader: Reader) -> None:
    """The last gate exits with 1. The shell lists a job that has ended only once."""
    reader.follow("kill")
    assert "Agent ends with keys that lost their state" in reader.log.read_text(errors="replace")
    reader.run("jobs")
    # The last section has a test of its own.
    reader.take("mandoline dev")


def start_with_store(reader: Reader) -> None:
    """Follows only the last section of a README."""
    del reader.unread[:-1]
    start_dev(reader)


def start_dev(reader: Reader) -> None:
    reader.run(f"{reader.take('mandoline dev').text.strip()} >../dev & dev=$!")
    reader.run("until grep -qs 'is ready' ../dev; do kill -0 $dev; sleep .2; done")


def enter_chat(reader: Reader) -> None:
    """Its README installs a package of the checkout, which must stay out of the environment that the steps share."""
    reader.run(f"""
        mkdir -p examples/chat bindings
        ln -s '{ROOT}/bindings/keys' bindings/
        # For this variable, 0 makes pip build with the tools that the step has installed.
        export PIP_NO_BUILD_ISOLATION=0 PIP_PREFIX=$PWD/installed
        export PYTHONPATH=$PIP_PREFIX/lib/python$(python3 -V | grep -oP '3\\.\\d+')/site-packages
        cd examples/chat""")
    enter(reader, "chat")


def chat(reader: Reader) -> None:
    enter_chat(reader)
    reader.follow("pip install")
    expect(reader.follow("hello there"), '^data: "hello "$', '^data: "there "$', r"^data: \[DONE]$")
    # The reload waits for the answer.
    answers = '"answer":"hello there "', '"answer":"1 2 .* 150 "'
    expect(reader.follow("reload"), '^data: "150 "$', r"^data: \[DONE]$", "^reloaded in", *answers)

    # The server refuses a session that exists, bytes of a later format, and a long question.
    refusals = reader.run(f"""
        server=127.0.0.1:$(pgrep -naf 'uvicorn server:app --port [0-9]' | grep -oP -- '--port \\K[0-9]+')
        {STATUS} -X POST -H "mandoline-gate-key: $id" $server/sessions
        {STATUS} "$server/_keys?key=$id"
        {STATUS} -X PUT -H 'mandoline-hook: 1' -d $'format 2\\n{{}}' "$server/_keys?key=$id"
        seq 30000 | {STATUS} --data-binary @- 127.0.0.1:8080/sessions/$id""")
    assert refusals.split() == ["409", "403", "422", "413"], refusals

    # The next version asks a real model, which is away at first.
    reader.run(f"""
        MODEL=tiny OPENAI_API_KEY=none OPENAI_BASE_URL=http://127.0.0.1:8001/v1 \\
          mandoline agent --job chat --gate 127.0.0.1:9002 --admin 127.0.0.1:9102 --key path:1 \\
          --hook /_keys --carry -- uvicorn server:app --port {{port}} &
        {ASK} 127.0.0.1:9102/readyz
        mandoline task drain 127.0.0.1-9001 --wait""")
    ask = "curl -fsSN -d 'and now' 127.0.0.1:8080/sessions/$id"
    expect(reader.run(ask), '^event: error\ndata: "the model failed: ')
    output = reader.run(f"""
        python3 '{ROOT}/examples/llm/tiny_model.py' ../tiny.gguf
        llama-server --model ../tiny.gguf --threads 1 --predict 8 --host 127.0.0.1 --port 8001 &
        {ASK} -o /dev/null 127.0.0.1:8001/health
        {ask}
        curl -fsS 127.0.0.1:8080/sessions/$id""")
    pieces = [json.loads(piece) for piece in re.findall('(?m)^data: (".*")$', output)]
    turns = json.loads(output.rpartition("\n")[2])["turns"]
    assert pieces and turns[2:] == [{"question": "and now", "answer": "".join(pieces)}], output
    stop_with_memory(reader)


def chat_with_store(reader: Reader) -> None:
    enter_chat(reader)
    reader.run(reader.unread[0].text.splitlines()[0])
    create = reader.unread[1].text
    start_with_store(reader)
    expect(reader.run(create), r"^data: \[DONE]$")
    # The crash cuts the second answer, so only the first turn is saved.
    reader.run("""curl -sN -d "$(seq -s ' ' 900)" 127.0.0.1:8080/sessions/$id >cut || true &""")
    reader.wait_until("grep -qs data cut")
    session = reader.run(f"{KILL_SERVERS}; {ASK} --retry-delay 1 127.0.0.1:8080/sessions/$id")
    assert json.loads(session) == {"turns": [{"question": "hello there", "answer": "hello there "}]}, session
    reader.run("kill $dev; wait $dev")


def counter_in_node(reader: Reader) -> None:
    enter(reader, "counter")
    # `dev` writes its log to the same output as curl.
    for words, counts in ("for n in", ["1", "2", "3"]), ("KILL", ["4"]), ("start; ready", ["5"]):
        output = reader.follow(words)
        assert re.findall(r"(?m)^\d+$", output) == counts, output
    url = "127.0.0.1:8080/ann"
    output = reader.run(f"curl -fsS {url}; curl -fsS -X DELETE {url}; {KILL_SERVERS}; ready; curl -fsS {url}")
    assert output.split() == ["5", "0", "0"], output
    reader.follow("rm ")


def counter_in_python(reader: Reader) -> None:
    first = reader.unread[0]
    assert "node counter.mjs" in first.text, first
    reader.unread[0] = replace(first, text=first.text.replace("node counter.mjs", "python3 counter.py"))
    counter_in_node(reader)


def join_game(reader: Reader) -> None:
    for player in "first", "second":
        reader.run(f"mkfifo {player}.in; node --import tsx play.ts lobby {player} <>{player}.in >{player}.out &")
        reader.wait_until(f"grep -qs 'X is next' {player}.out")
    play(reader, "first", 5, "123 4X6 789: O is next")
    play(reader, "second", 1, "O23 4X6 789: X is next")


def play(reader: Reader, player: str, cell: int, board: str) -> None:
    reader.run(f"echo {cell} >{player}.in")
    reader.wait_until(f"grep -q '{board}' first.out && grep -q '{board}' second.out")


def count_boards(reader: Reader) -> list[int]:
    return [(reader.folder / f"{player}.out").read_text().count(" is next") for player in ("first", "second")]


def finish_game(reader: Reader, boards: list[int]) -> None:
    """Waits until both players have reconnected, and so have more than these numbers of boards."""
    reader.wait_until(f"[ $(wc -l <first.out) -gt {boards[0]} ] && [ $(wc -l <second.out) -gt {boards[1]} ]")
    play(reader, "first", 2, "OX3 4X6 789: O is next")
    play(reader, "second", 3, "OXO 4X6 789: X is next")
    play(reader, "first", 8, "OXO 4X6 7X9: X has won")


def game(reader: Reader) -> None:
    enter_with_npm_package(reader, "game")
    reader.follow("npm install")
    join_game(reader)
    boards = count_boards(reader)
    expect(reader.follow("task drain"), "is drained")
    finish_game(reader, boards)
    stop_with_memory(reader)


def game_with_store(reader: Reader) -> None:
    enter_with_npm_package(reader, "game")
    start_with_store(reader)
    join_game(reader)
    boards = count_boards(reader)
    reader.run(KILL_SERVERS)
    finish_game(reader, boards)
    reader.run("kill $dev; wait $dev")


def work_list(reader: Reader) -> None:
    costs: dict[str, int] = json.loads((ROOT / "examples/work-list/items.json").read_text())

    def steps() -> list[list[str]]:
        """The time, the worker and the item of each whole line."""
        return [line.split() for line in (reader.folder / "work.log").read_text().split("\n")[:-1]]

    def until_share_of_first_is(low: float, high: float) -> None:
        while True:
            reader.run("sleep .5")
            workers = {item: worker for _, worker, item in steps()}
            share = sum(costs[item] for item in workers if workers[item] == "worker-1") / sum(costs.values())
            if workers.keys() == costs.keys() and low <= share <= high:
                return

    enter(reader, "work-list")
    reader.follow("scheduler.mjs")
    until_share_of_first_is(0.45, 0.55)
    reader.run("gate=$(pgrep -of -- '--name worker-1'); kill -STOP $gate")
    until_share_of_first_is(0, 0)
    # A gate that froze just after its check of a request delivers it now.
    reader.run("settings=$(grep -lxz WORKER=worker-1 $(pgrep -x node | sed 's|.*|/proc/&/environ|'))")
    reader.run("port=$(grep -z ^PORT= $settings | tr -dc 0-9)")
    reader.run("curl -fsS -X PUT -H 'mandoline-gate-key: orders' 127.0.0.1:$port/orders; sleep 1")
    reader.run("kill -CONT $gate")
    until_share_of_first_is(0.1, 1)
    expect(reader.follow("task drain"), "is drained")
    until_share_of_first_is(0, 0)
    reader.follow("kill")

    # Two workers of one item would take turns with each step. No planned move returns that soon.
    for item in costs:
        runs = groupby((step for step in steps() if step[2] == item), key=lambda step: step[1])
        starts = [int(next(run)[0]) for _, run in runs]
        assert all(later - earlier > 600 for earlier, later in zip(starts, starts[2:], strict=False)), (item, starts)


def mcp(reader: Reader) -> None:
    """tests/rooms/mcp.test.mjs has the SDK's client."""
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
    message = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello})
    url = "127.0.0.1:8080/mcp"
    enter(reader, "mcp")
    reader.follow("npm install")
    output = reader.run(f"{ASK} -i -H 'accept: text/event-stream, application/json' --json '{message}' {url}")
    (header,) = re.findall("mcp-session-id: [0-9a-f]{32}", output)
    reader.run(f"curl -fsS -X DELETE -H '{header}' {url}")
    reader.follow("kill")


def auction_in_node(reader: Reader) -> None:
    enter_with_npm_package(reader, "auction/node")
    start_dev(reader)
    expect(reader.follow("deposits"), '"Accepted""Accepted"')
    reader.run("curl -fsN $url/auctions/vase/watch >views & watcher=$!")
    reader.wait_until("""grep -q '"closed_at":[0-9]' views""")
    reader.run("kill $watcher; wait $watcher || true")
    reader.run(KILL_SERVERS)
    reader.wait_until("""curl -fs $url/wallets/ann | grep -q '"balance":70'""")
    expect(reader.follow("wallets/ann"), '"holds":{}', '"bidder":"ann","amount":30},"closed_at":[0-9]+,"bids":1}')

    # A bid that is refused for its id holds no money, and the public cannot call for a hold.
    refusals = reader.run(f"""
        {STATUS} $url/auctions/vase/bids -H 'Idempotency-Key: b1' -d '{{"bidder": "ann", "amount": 31}}'
        {STATUS} $url/auctions/vase/bids -H 'Idempotency-Key: b 2' -d '{{"bidder": "ann", "amount": 31}}'
        {STATUS} $url/auctions/vase/bids -d '{{"bidder": "ann", "amount": -1}}'
        {STATUS} $url/auctions/none/bids -d '{{"bidder": "ann", "amount": 31}}'
        {STATUS} $url/wallets/ann/holds/1/hold -d '{{"amount": 1}}'
        {STATUS} $url/wallets/ann/holds/1/settle -H 'auction-secret: wrong' -d '{{}}'
    """)
    assert refusals.split() == ["422", "400", "400", "404", "403", "403"], refusals
    expect(reader.run("curl -fsS $url/wallets/ann"), '"holds":{}')
    reader.run("kill $dev; wait $dev")


TESTS = [
    Test(auction_in_node, "auction", ["examples/auction/node/README.md"]),
    Test(chat, "llm", ["examples/chat/README.md"]),
    Test(chat_with_store, "llm", ["examples/chat/README.md"]),
    Test(counter_in_node, "rooms", ["examples/counter/README.md"]),
    Test(counter_in_python, "rooms", ["examples/counter/README.md"]),
    Test(game, "rooms", ["examples/game/README.md"]),
    Test(game_with_store, "rooms", ["examples/game/README.md"]),
    Test(work_list, "rooms", ["examples/work-list/README.md"]),
    Test(mcp, "rooms", ["examples/mcp/README.md"]),
]
