"""A response names its version and brings its state along, which spares the GET after it."""

import json
from base64 import b64encode
from contextlib import closing
from functools import partial

from clients import Stream, WebSocket, ask
from history import History
from service import Service, lists_server

from cases.alarms import in_seconds

FORGEABLE = ["mandoline-version", "mandoline-state", "mandoline-inline", "mandoline-mark"]
PRIVATE = {"mandoline-version", "mandoline-state", "mandoline-alarm", "mandoline-mark"}
GONE_BACK = "mandoline-version of a key has gone back"


def inline_state(service: Service, history: History) -> None:
    service.start_gate("a", server=lists_server("a", "inline", "alarms"))
    before = count_gets(service)
    for _ in range(100):
        history.append("ann")
        assert history.try_read("ann").status == 200
    # The gate also looks for changes by timers, but only after a second without a request.
    gets = count_gets(service) - before
    assert gets < 25, f"{gets} GETs for 200 requests"

    # Without a GET, only the response can tell the row about this alarm.
    service.control("a", "fail", key="bob", fault="hang")
    response = ask(service.port, "POST", f"/bob?id=set&alarm={in_seconds(2)}")
    assert response.status == 200, response
    history.append("ann")
    service.crash_and_restart()
    service.until("the alarm rings", lambda: history.saved("bob") == ["set", "rung"])
    history.check()


def late_responses(service: Service, history: History) -> None:
    """The server makes a response, and sends it only after the gate has seen a later version."""
    service.start_gate("a", server=lists_server("a", "inline"))
    database = service.database
    history.append("ann")

    # A read of a saved version passes a write that waits for the database.
    new = history.new_id("ann")
    with closing(start_late(service, "GET", "")) as read:
        with database.saves_blocked():
            write = Stream(service.port, "POST", f"/ann?id={new}", "content-length: 0")
            service.until("the save waits for the lock", database.has_blocked_save)
            assert service.control("a", "send", key="ann")
            read.read_head(200)
            assert not write.has_output(), "a write has passed before its save"
        with closing(write):
            write.read_head(200)
    history.seen["ann"].append(new)
    assert history.saved("ann") == history.seen["ann"]

    # A write is overtaken. The lock would hold its response if the gate tried to save its older state.
    older = history.new_id("ann")
    with closing(start_late(service, "POST", f"&id={older}")) as write:
        history.seen["ann"].append(older)
        history.append("ann")
        with database.saves_blocked():
            assert service.control("a", "send", key="ann")
            write.read_head(200)
            assert not database.has_blocked_save()
    history.check()
    assert GONE_BACK not in service.log("a")


def unusable_states(service: Service, history: History) -> None:
    service.start_gate("a", server=lists_server("a", "inline"))
    for query in [{"mandoline-state": "not*base64"}, {"mandoline-state": ""}, {"padding": "5000"}]:
        check_saved_by_get(history, "ann", **query)
    assert GONE_BACK not in service.log("a")

    # Version 1 is saved already, so a gate that believed it would not save these writes.
    history.append("bob", "bob", "cyd")
    for _ in range(3):
        check_saved_by_get(history, "bob", **{"mandoline-version": 1})
    # After that, the gate believes no version of this server, not even one that stands still.
    check_saved_by_get(history, "cyd", **{"mandoline-version": 1})
    service.until("the warning", lambda: GONE_BACK in service.log("a"))
    history.check()
    assert service.log("a").count(GONE_BACK) == 1


def forged_headers(service: Service, history: History) -> None:
    service.start_gate("a", server=lists_server("a", "inline", "alarms"))
    history.append("ann")
    for port in [service.port, service.gate_ports["a"]]:
        for name in FORGEABLE:
            response = ask(port, "POST", "/ann?id=forged", {name: "1"})
            assert response.status == 400 and name in response.text, response
        spellings = {name.replace("-", "_"): "1" for name in [*FORGEABLE, "mandoline-other"]}
        received = ask(port, "GET", "/ann/headers", spellings).text.split()
        assert {*FORGEABLE, *spellings} & set(received) == {"mandoline_other"}, received

        new = history.new_id("ann")
        for method in ["POST", "GET"]:
            response = ask(port, method, f"/ann?id={new}")
            assert response.status == 200 and not PRIVATE & response.headers.keys(), response
        history.seen["ann"].append(new)

        with closing(WebSocket(port, "room")) as member:
            assert b"mandoline-mark" not in member.head, member.head
        with closing(Stream(port, "GET", "/ann/trailer", "te: trailers", "connection: te")) as stream:
            stream.read_head(200)
            body = stream.read_through("\r\n\r\n")
            assert body and b"done" in body and b"mandoline-mark" not in body, body
    history.check()


def relayed_headers(service: Service, history: History) -> None:
    """This server has no versions, but passes on the headers of another server that has."""
    service.start_gate("a")
    state = b64encode(json.dumps({"ids": ["foreign"]}).encode()).decode()
    relayed = {"mandoline-version": "7", "mandoline-state": state, "mandoline-alarm": "none"}
    for _ in range(2):
        check_saved_by_get(history, "ann", **relayed)
    history.check()


def count_gets(service: Service) -> int:
    return int(service.control("a", "report")["gets"])


def start_late(service: Service, method: str, query: str) -> Stream:
    request = Stream(service.port, method, f"/ann?late=1{query}", "content-length: 0")
    service.until("the server has the request", partial(service.control, "a", "find-late", key="ann"))
    return request


def check_saved_by_get(history: History, key: str, **query: int | str) -> None:
    before = count_gets(history.service)
    response = history.try_append(key, **query)
    assert response.status == 200 and not PRIVATE & response.headers.keys(), response
    assert count_gets(history.service) > before, query
    assert history.saved(key) == history.seen[key], query


CASES = [inline_state, late_responses, unusable_states, forged_headers, relayed_headers]
