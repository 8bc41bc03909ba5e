"""The cases about messages: heads, bodies, candidates and errors. The assignment is frozen."""

import json
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import grpc
from client import CHAT_PATH, DESTINATION, chat, session, until
from cluster import PickerStack
from picker import PROCESSOR, Picker, echoed, head, kinds, piece
from servers import EVENTS, NOT_JSON, RECEIVED

# No key has so many bytes.
TOO_LONG = {"x-session-token": "x" * 9_000}
POST = {":method": "POST", ":path": "/v1/chat/completions"}


def h1(c: PickerStack) -> str:
    answer = c.gateways["a"].ask(body=None, path="/v1/models")
    assert answer.server and answer.body == b"".join(EVENTS)
    (route,) = c.pickers["a"].play({"request_headers": head({":method": "GET", ":path": "/"}, is_end=True)})
    assert route.request_headers.response.clear_route_cache
    return "a GET is routed at once; grpcio: one answer, with clear_route_cache"


def h2(c: PickerStack) -> str:
    for name in ("websocket", "WebSocket"):
        with closing(c.gateways["a"].connect()) as connection:
            connection.request("GET", "/v1/realtime", headers={"connection": "Upgrade", "upgrade": name})
            response = connection.getresponse()
            assert response.status == 101, response.status
            connection.sock.sendall(b"ping")
            assert response.fp.read(4) == b"PING"
    return "a WebSocket opens and carries data, in either letter case"


def b1(c: PickerStack) -> str:
    answer = c.gateways["a"].ask()
    assert answer.server and answer.received.body == chat()
    return "the body arrives; header and metadata name the same server"


def b2(c: PickerStack) -> str:
    def is_held(sent: int) -> None:
        until("the picker holds the piece", lambda: c.pickers["a"].metric("held_bytes") == sent)

    body = chat("grüße")
    cut = body.index("ü".encode()) + 1
    answer = c.gateways["a"].ask_in_pieces([body[:4], body[4:cut], body[cut:]], is_held)
    assert answer.received.body == body and answer.server == c.gateways["a"].ask(body=body).server
    return "cut inside a word and a character, last piece empty: same body, same server"


def b3(c: PickerStack) -> str:
    body = b"--b\r\n\r\n" + bytes(range(256)) + b"\r\n--b--\r\n"
    for headers in ({"content-type": "multipart/form-data; boundary=b"}, session("bytes")):
        assert c.gateways["a"].ask(headers, body).received.body == body
    assert c.gateways["a"].ask(body=b"").received.body == b""
    return "a form, other bytes with a session header, and an empty body pass unchanged"


def b4(c: PickerStack) -> str:
    headers = {"x-gateway-model-name-rewrite": "a-longer-name"}
    received = c.gateways["options"].ask(headers).received
    assert received.body == chat().replace(b'"m"', b'"a-longer-name"'), received.body
    # Envoy may send the body in chunks, so only grpcio sees the length.
    route, *_ = c.pickers["options"].play(
        {"request_headers": head(POST | headers)}, {"request_body": piece(chat(), is_end=True)}
    )
    changes = route.request_headers.response.header_mutation.set_headers
    assert {it.header.key: it.header.raw_value for it in changes}["content-length"] == b"%d" % len(received.body)
    received = c.gateways["a"].ask(headers).received
    assert received.body == chat() and "x-gateway-model-name-rewrite" not in received.headers
    return "--model-rewrite replaces the model and nothing else; without it the header is dropped"


def b5(c: PickerStack) -> str:
    body = chat(secrets.token_hex(1_500_000))
    for headers in ({}, session("long")):
        assert c.gateways["a"].ask(headers, body).received.body == body
        last: dict[str, object] = {"request_body": piece(body[-9:], is_end=True)}
        answers = c.pickers["a"].play(
            {"request_headers": head(POST | headers)}, {"request_body": piece(body[:-9])}, last, last
        )
        pieces, ends = zip(*echoed(answers, "request_body"), strict=True)
        assert b"".join(pieces) == body and max(map(len, pieces)) <= 65536 and ends.index(True) == len(ends) - 1
    return "3 MB arrive, held or not; grpcio: pieces of at most 64 KiB, and a doubled end counts once"


def b6(c: PickerStack) -> str:
    for pieces in ([chat()], []):
        received = c.gateways["b"].ask_in_pieces(pieces, trailer=b"x-sum: 7\r\n").received
        assert (received.body, received.trailers["x-sum"]) == (b"".join(pieces), "7")
    return "trailers arrive, after a body or none"


def b7(c: PickerStack) -> str:
    assert c.gateways["a"].ask(path="/not-json").body == b"".join(NOT_JSON)
    return "a response in pieces passes unchanged, though it is no JSON"


def b8(c: PickerStack) -> str:
    with c.gateways["a"].paused({}):
        return "the first event arrives before the server sends the second"


def b10(c: PickerStack) -> str:
    answers = c.pickers["a"].play(
        {"response_headers": head({":status": "200"})},
        {"response_body": piece(b"{}")},
        {"response_body": piece(b"", is_end=True)},
    )
    assert kinds(answers)[0] == "response_headers"
    assert echoed(answers, "response_body") == [(b"{}", False), (b"", True)]
    return "grpcio: a response without a request passes"


def c1(c: PickerStack) -> str:
    allowed = [server.address for server in c.servers[:2]]
    subset = {"x-subset": " ".join(allowed)}
    assert {c.gateways["b"].ask(subset, chat(f"{number}")).server for number in range(40)} == set(allowed)
    for server in c.servers:
        fields = {f"{DESTINATION}-subset": {"list_value": {"values": [{"string_value": server.address}]}}}
        hint = {"filter_metadata": {"envoy.lb.subset_hint": {"fields": fields}}}
        route, _ = c.pickers["b"].play(
            {"request_headers": head(POST), "metadata_context": hint}, {"request_body": piece(chat(), is_end=True)}
        )
        assert route.dynamic_metadata.fields["envoy.lb"].struct_value.fields[DESTINATION].string_value == server.address
    return "40 sessions stay on two candidates; grpcio: also if only the head has the list"


def c2(c: PickerStack) -> str:
    gateway = c.gateways["b"]
    home = gateway.ask(session("c2")).server
    busy = next(server.address for server in c.servers if server.address != home)
    with gateway.paused({"x-subset": busy}, chat("x" * 400_000), "/queued"):
        assert gateway.ask(session("c2") | {"x-subset": busy}).server == busy
    return "the only candidate wins, though it is busy and the session lives elsewhere"


def c3(c: PickerStack) -> str:
    unknown, known = f"127.0.0.1:{c.free_port()}", c.servers[2].address
    c.gateways["b"].ask({"x-subset": unknown}).refusal(503, "no_endpoint")
    assert c.gateways["b"].ask({"x-subset": f"{unknown} {known}"}).server == known
    return "unknown candidates: 503; a known one among them is taken"


def c4(c: PickerStack) -> str:
    for subset in ("empty", "wrong type"):
        c.gateways["b"].ask({"x-subset": subset}).refusal(503, "no_endpoint")
    assert c.gateways["b"].ask().server
    return "an empty list and a number: 503; no list: routed"


def c5(c: PickerStack) -> str:
    for server in c.servers:
        text = f"[::1]:{c.free_port()},  {server.address} ,"
        assert c.gateways["b"].ask({"x-subset-text": text}).server == server.address
    return "one text with commas, spaces and an unknown IPv6 address"


def s1(c: PickerStack) -> str:
    with ThreadPoolExecutor(16) as threads:
        answers = list(threads.map(lambda number: c.gateways["a"].ask(body=chat(f"{number}")), range(96)))
    for number, answer in enumerate(answers):
        assert (answer.received.headers[DESTINATION], answer.received.body) == (answer.server, chat(f"{number}"))
    assert len({answer.server for answer in answers}) == 3
    return "96 requests, 16 at a time: one server each, and all three are used"


def s2(c: PickerStack) -> str:
    def named(headers: dict[str, str]) -> list[str]:
        return str(c.gateways["options"].ask(session("s2") | headers).received.headers[DESTINATION]).split(",")

    order = named({})
    assert sorted(order) == sorted(server.address for server in c.servers)
    assert order[0] == c.gateways["a"].ask(session("s2")).server
    assert named({"x-subset": f"{order[2]} {order[1]} {order[2]}"}) == order[1:]
    return "--fallbacks 2 names the owner first, no server twice, and only candidates"


def s3(c: PickerStack) -> str:
    gateway = c.gateways["options"]
    first, second, _ = gateway.ask(session("s3")).received.headers[DESTINATION].split(",")
    owner = next(server for server in c.servers if server.address == first)
    owner.status = 503
    try:
        with gateway.paused(session("s3"), chat("x" * 400_000), "/queued") as served:
            owner.status = 200
            assert served == second
            # The long prompt counts at the server that has it.
            gateway.ask({"x-subset": second}).refusal(429, "queue_full")
            assert gateway.ask(session("s3")).server == first
    finally:
        owner.status = 200
    return "after Envoy's retry the load counts at the second server; the session stays with its owner"


def n2(c: PickerStack) -> str:
    home = c.gateways["a"].ask(session("n2")).server
    for server in c.servers:
        assert c.gateways["a"].ask(session("n2") | {"test-epp-endpoint-selection": server.address}).server == home
    return "no such feature: a header that pins has no effect"


def e1(c: PickerStack) -> str:
    answer = c.gateways["b"].ask({"x-request-id": "mine"} | TOO_LONG)
    error = answer.refusal(400, "bad_key")["error"]
    assert answer.headers["x-request-id"] == "mine" and set(error) == {"message", "type", "code"}
    # This listener makes no ids.
    assert len({c.gateways["b"].ask(TOO_LONG).headers["x-request-id"] for _ in range(2)} - {None}) == 2

    def grpc_status(picker: Picker, body: bytes, more: dict[str, str]) -> Any:
        (refusal,) = picker.play({"request_headers": head(POST | more)}, {"request_body": piece(body, is_end=True)})
        return refusal.immediate_response.grpc_status.status

    options = c.pickers["options"]
    with c.gateways["options"].paused({}, chat("x" * 400_000), "/queued"):
        statuses = [grpc_status(options, b"{}", TOO_LONG), grpc_status(options, chat("x" * 400_000), {})]
    assert [*statuses, grpc_status(c.pickers["empty"], chat(), {})] == [3, 8, 14]
    return "JSON with message, type and code; the request's id or a new one; grpcio: grpc_status 3, 8, 14"


def e2(c: PickerStack) -> str:
    assert c.gateways["a"].ask(TOO_LONG).refusal(400, "bad_key")["error"]["type"] == "invalid_request_error"
    c.gateways["options"].ask({"x-gateway-model-name-rewrite": "new"}, b"{}").refusal(400, "no_model")
    assert c.gateways["a"].ask(session("e2"), b"no json").server and c.gateways["a"].ask(body=b"no json").server
    return "400 only for a session header that is no key, or a model that cannot be replaced"


def e3(c: PickerStack) -> str:
    error = c.gateways["a"].ask(TOO_LONG, path="/v1/messages?beta=true").refusal(400, "bad_key")
    assert (error["type"], error["error"]["type"]) == ("error", "invalid_request_error") and error["error"]["message"]
    return "Anthropic's form, also with a query"


def e4(c: PickerStack) -> str:
    gateway = c.gateways["options"]
    with gateway.paused(session("e4"), chat("x" * 400_000), "/queued") as busy:
        answer = gateway.ask({"x-subset": busy})
        assert "--max-queue" in answer.refusal(429, "queue_full")["error"]["message"]
        assert answer.headers["retry-after"] == "1"
    assert gateway.ask({"x-subset": busy}).server == busy
    return "429 with Retry-After while the queue is over --max-queue, then routed (no quotas for each client)"


def e5(c: PickerStack) -> str:
    for headers in ({}, session("e5")):
        home = c.gateways["a"].ask(headers).server
        other = next(server.address for server in c.servers if server.address != home)
        names = [f"{DESTINATION}-served", f"{DESTINATION}-subset", "x-prefiller-host-port", "x-prefiller-url"]
        answer = c.gateways["a"].ask(headers | dict.fromkeys([DESTINATION, *names], other))
        assert answer.server == home and other not in str(answer.received.headers) + str(answer.headers)
    return "the client's destination and other reserved headers reach neither the server nor the response"


def e9(c: PickerStack) -> str:
    services = ["liveness", "readiness", PROCESSOR, "", "other"]
    assert [c.pickers["a"].health(name) for name in services] == ["SERVING"] * 4 + ["NOT_FOUND"]
    assert [c.pickers["empty"].health(name) for name in services[:4]] == ["SERVING"] + ["NOT_SERVING"] * 3
    return "grpcio: always alive, ready only with an assignment, NOT_FOUND for other names"


def stalled(c: PickerStack) -> str:
    gateway, picker = c.gateways["options"], c.pickers["options"]
    before, routed = gateway.owners(), picker.metric("routed_total")
    with ExitStack() as connections:
        for number in range(12):
            connection = connections.enter_context(closing(gateway.connect()))
            connection.request("POST", CHAT_PATH, b"{", session(number) | {"content-length": "600000"})
        until("the picker has routed them", lambda: picker.metric("routed_total") == routed + 12)
        assert gateway.owners() == before
    return "twelve bodies that declare 600 kB and stall move no session, and fill no queue"


def limits(c: PickerStack) -> str:
    gateway, picker = c.gateways["options"], c.pickers["options"]
    assert "--max-body" in json.dumps(gateway.ask(body=chat("x" * 500_000)).refusal(413, "body_too_large"))

    def ask_beside(sent: int) -> None:
        until("the picker holds the body", lambda: picker.metric("held_bytes") == sent)
        assert "--body-memory" in json.dumps(gateway.ask(body=chat("x" * 200_000)).refusal(503, "body_memory_full"))
        assert gateway.ask(session("limits"), chat("x" * 500_000)).server

    assert gateway.ask_in_pieces([chat("x" * 400_000)], ask_beside).server
    with closing(gateway.connect()) as connection:
        connection.request("POST", "/", b"{", {"content-length": "99", "x-test": "ends early"})
        until("the picker holds the body", lambda: picker.metric("held_bytes") == 1)
    until("the picker forgets the request", lambda: picker.metric("held_bytes") == picker.metric("streams") == 0)
    assert picker.metric('refused_total{reason="body_too_large"}') == 1 and "ends early" not in RECEIVED
    return "413 and 503 name their flags and are counted; a body that ends early frees its memory"


def access(c: PickerStack) -> str:
    full_duplex_off: dict[str, object] = {"request_headers": head(POST), "protocol_config": {"request_body_mode": 1}}
    for token, code in [("wrong" * 4, "UNAUTHENTICATED"), (c.token, "FAILED_PRECONDITION")]:
        try:
            Picker(c.pickers["a"].port, token).play(full_duplex_off)
        except grpc.RpcError as error:
            assert error.code().name == code, error
        else:
            raise AssertionError(f"no {code}")
    return "grpcio: a gateway with a wrong token or another body mode gets an error"
