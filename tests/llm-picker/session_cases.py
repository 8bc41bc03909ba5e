"""The cases about sessions. The assignment is frozen. Each case has enough sessions that chance cannot pass it."""

import gzip
import json
import re
from collections.abc import Callable

from client import Headers, chat, session
from cluster import PickerStack
from harness import fetch
from servers import DEADLINE

SESSIONS = range(15)


def owners(c: PickerStack, headers: Callable[[int], Headers], gateway: str = "a", text: str = "hello") -> list[str]:
    found = [c.gateways[gateway].ask(headers(number), chat(text)).server for number in SESSIONS]
    assert len(set(found)) > 1, "all sessions are on one server"
    return found


def a1(c: PickerStack) -> str:
    token = c.gateways["a"].ask().headers["x-session-token"]
    assert re.fullmatch("[0-9a-f]{16}", token)
    for server in c.servers:
        server.status = 400
    answer = c.gateways["a"].ask()
    for server in c.servers:
        server.status = 200
    assert (answer.status, answer.headers["x-session-token"]) == (400, token)
    return "the response has a token, also if the server answers with an error"


def a2(c: PickerStack) -> str:
    first = [c.gateways["a"].ask(body=chat(f"first {number}")) for number in SESSIONS]
    again = owners(c, lambda number: {"x-session-token": first[number].headers["x-session-token"]}, "b")
    assert again == [answer.server for answer in first]
    assert c.gateways["a"].ask({"x-session-token": "dam aged!"}).server
    return "the token leads to the same server through the other picker; a damaged one is a new session"


def compressed(c: PickerStack) -> str:
    plain = c.gateways["a"].ask(body=chat("compressed"))
    packed = c.gateways["a"].ask({"content-encoding": "gzip"}, gzip.compress(chat("compressed")))
    assert (packed.server, packed.headers["x-session-token"]) == (plain.server, plain.headers["x-session-token"])
    return "a compressed body has the session of its content"


def a3(c: PickerStack) -> str:
    ids = [{"x-request-id": f"{number % 10}"} for number in range(11)]
    answers = [c.gateways["ab"[n % 2]].ask(session("A") | id, chat(f"{n}")) for n, id in enumerate(ids)]
    assert len({answer.server for answer in answers}) == 1
    assert not any("x-session-token" in answer.headers for answer in answers)
    assert c.gateways["a"].owners() == c.gateways["b"].owners()
    return "11 requests reach one server, without a token; two pickers agree on 60 sessions"


def claude(number: int) -> Headers:
    return {"x-claude-code-session-id": f"claude-{number}"}


def a4(c: PickerStack) -> str:
    assert owners(c, claude) == owners(c, lambda number: claude(number) | {"x-session-id": ""}, text="other")
    return "x-claude-code-session-id counts, also beside an empty x-session-id"


def a5(c: PickerStack) -> str:
    before = owners(c, claude)
    assert owners(c, lambda number: claude(number) | session(number)) == owners(c, session) != before
    assert owners(c, claude) == before
    return "x-session-id wins, and the other session stays"


def a6(c: PickerStack) -> str:
    def child(number: int) -> Headers:
        return session(f"child-{number}") | {"x-parent-session-id": f"session-root-{number}"}

    def codex(number: int) -> Headers:
        metadata = json.dumps({"session_id": f"session-root-{number}"})
        return session(f"grandchild-{number}") | {"x-codex-turn-metadata": metadata}

    def grandchild(number: int) -> Headers:
        return session(f"grandchild-{number}") | {"x-parent-session-id": f"session-child-{number}"}

    roots = owners(c, lambda number: session(f"root-{number}"), "b")
    assert owners(c, child) == owners(c, codex) == roots
    parents = owners(c, lambda number: session(f"child-{number}"))
    assert owners(c, grandchild) == parents == owners(c, grandchild, "options") != roots
    assert owners(c, child, "options") == owners(c, grandchild, "options") == roots
    return "children and all of Codex's agents join the root; with --follow-parents so do other grandchildren"


def a7(c: PickerStack) -> str:
    assert [name for name in c.gateways["a"].ask().headers if "token" in name] == ["x-session-token"]
    return "does not apply: one server does prefill and decode, so there is one token"


def privacy(c: PickerStack) -> str:
    texts = [c.log(name) for name in c.pickers] + [json.dumps(c.mandoline("hot", "chat"))]
    pages = [fetch(picker.port, "/metrics", DEADLINE) or "" for picker in c.pickers.values()]
    assert all("mandoline_picker_" in page for page in pages)
    texts += pages
    assert not any(secret in text for text in texts for secret in ("session-", "claude-", "hello"))
    return "no session id and no prompt is in the pickers' logs and metrics, or in `hot`"
