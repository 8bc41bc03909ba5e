"""The cases about endpoints that fail, come and go. Each leaves the cluster to the next."""

import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import grpc
from client import chat, session, until
from cluster import PickerStack
from picker import connect, head, kinds, piece
from servers import DEADLINE, ModelServer

# In seconds: how long the router avoids a server, and --max-staleness of the picker `cut-off`.
AVOIDED_FOR = 5
STALE_AFTER = 3


def m6(c: PickerStack) -> str:
    c.gateways["empty"].ask().refusal(503, "no_assignment")
    c.create_job("rpc")
    until("the picker is ready", lambda: c.pickers["empty"].health("readiness") == "SERVING")
    c.gateways["empty"].ask().refusal(503, "no_endpoint")
    return "ready with the first list, though it is empty; servers of another job do not count"


def n1(c: PickerStack) -> str:
    for body in (None, chat()):
        c.gateways["empty"].ask(body=body).refusal(503, "no_endpoint")
    answers = c.pickers["empty"].play({"request_headers": head(session(1))}, {"request_body": piece(b"{}", True)})
    assert kinds(answers) == ["immediate_response"]
    return "503 with a reason header; grpcio: no echo after it"


def b9(c: PickerStack) -> str:
    def repeat(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        yield from requests
        context.abort(grpc.StatusCode.DATA_LOSS, "the end")

    port = c.free_port()
    handler = grpc.method_handlers_generic_handler("Model", {"Repeat": grpc.stream_stream_rpc_method_handler(repeat)})
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    c.cleanup.callback(server.stop, None)
    c.write_list("rpc", [f"rpc=127.0.0.1:{port}"])
    c.start_agent("rpc")
    until("the picker knows the server", lambda: not c.gateways["empty"].ask().headers["mandoline-refusal"])
    answers: list[bytes] = []

    def requests() -> Iterator[bytes]:
        yield b"one"
        until("the first message is back", lambda: answers)
        yield b"two"

    with connect(c.gateways["empty"].port) as channel:
        method: Any = channel.stream_stream("/Model/Repeat")
        call = method(requests(), timeout=DEADLINE, metadata=list(session("rpc").items()))
        for _ in range(2):
            answers.append(next(call))
        assert (answers, call.code(), call.details()) == ([b"one", b"two"], grpc.StatusCode.DATA_LOSS, "the end")
    return "a gRPC call gets each message at once, and its status from the trailers"


def host_names(c: PickerStack) -> str:
    c.write_list("rpc", [f"named=localhost:{c.servers[0].server_port}"])
    until("the picker refuses", lambda: c.gateways["empty"].ask().headers["mandoline-refusal"] == "host_names")
    until("the picker warns", lambda: "register it by its IP address" in c.log("empty"))
    return "a server with a host name gets no requests; the 503 and the log say why"


def e6(c: PickerStack) -> str:
    gateway, headers = c.gateways["b"], session("e6")
    home = next(server for server in c.servers if server.address == gateway.ask(headers).server)
    for status in (502, 502, 200, 502, 502, 502):
        home.status, last_failure = status, time.monotonic()
        answer = gateway.ask(headers)
        home.status = 200
        assert (answer.status, answer.received.server) == (status, home.address)
    until("the session returns", lambda: gateway.ask(headers).server == home.address)
    assert time.monotonic() - last_failure >= AVOIDED_FOR
    return f"three 502 in a row: avoided for {AVOIDED_FOR} s; a 200 between them begins the count again"


def failing(c: PickerStack) -> str:
    gateway, broken = c.gateways["a"], c.servers[0]

    def without_session() -> list[str]:
        return [gateway.ask(body=b"{}").received.server for _ in range(12)]

    for status in (500, 429, 404):
        until("all servers get requests", lambda: gateway.owners() and len(set(without_session())) == len(c.servers))
        broken.status = status
        assert without_session().count(broken.address) <= 1
        broken.status = 200
    return "requests without a session take all servers, but none whose last answer was 500, 429 or 404"


def e7(c: PickerStack) -> str:
    c.servers[0].health = 503
    c.spread(c.servers[1:])
    c.servers[0].health = 200
    c.spread(c.servers)
    return "a server whose health checks fail gets no requests, and gets some again afterwards"


def e8(c: PickerStack) -> str:
    for server in c.servers:
        server.status = 502
    used = [c.gateways["b"].ask(session(number)).received.server for number in range(60)]
    assert len(set(used[30:])) > 1
    for server in c.servers:
        server.status, server.health = 200, 503
    until("the agent keeps several servers", lambda: c.log("agent-chat").count("stays registered") > 1)
    assert len(set(c.gateways["a"].owners())) > 1
    c.servers[0].health = 200
    c.spread(c.servers[:1])
    for server in c.servers:
        server.health = 200
    c.spread(c.servers)
    return "if all answer 502 or fail their checks, requests stay spread; one recovers, and gets them all"


def m1(c: PickerStack) -> str:
    before = c.gateways["a"].owners()
    c.servers.append(ModelServer("model-3", c.free_port()))
    c.list_servers(c.servers)
    c.spread(c.servers)
    stayed = sum(old == new for old, new in zip(before, c.gateways["a"].owners(), strict=True))
    assert stayed >= len(before) / 2, stayed
    return f"no request fails; the new server takes over some slices, and {stayed} of {len(before)} sessions stay"


def m2(c: PickerStack) -> str:
    gateway, old = c.gateways["a"], c.servers[0]
    first = next(it for n in range(999) if (it := gateway.ask(body=chat(f"{n}"))).server == old.address)
    token = {"x-session-token": first.headers["x-session-token"]}
    with gateway.paused(token):
        c.servers.append(ModelServer("model-4", c.free_port()))
        c.list_servers(c.servers)
        until("the new server has joined", lambda: gateway.owners(10) and c.servers[-1].address in c.tasks())
        c.servers.remove(old)
        c.list_servers(c.servers)
        c.spread(c.servers, "b")
    after = gateway.owners()
    assert old.address not in [*after, gateway.ask(token).server]
    # The other picker may still avoid servers that failed in E8.
    until("the other picker agrees", lambda: c.gateways["b"].owners() == after)
    return "no request fails; the old server ends its answer, and its sessions and tokens move"


def m3(c: PickerStack) -> str:
    """The agent's file has only labels for placement. tests/processes/endpoint_slices.rs changes a label in Kubernetes."""
    lines = [f"{server.name}={server.address}" for server in c.servers]
    c.write_list("chat", [f"{lines[0]} zone=a rack=1", *lines[1:]])

    def has_the_labels() -> bool:
        c.gateways["a"].owners(10)
        return "rack" in c.tasks().get(c.servers[0].address, {}).get("labels", {})

    until("the server has its labels", has_the_labels)
    c.spread(c.servers)
    before, left = c.gateways["a"].owners(), c.log("agent-chat").count("is leaving")
    # The last line is never healthy. It shows that the agent has read the file.
    unused = f"unused=127.0.0.1:{c.free_port()}"
    c.write_list("chat", [*reversed(lines[1:]), "# a comment", f"{lines[0]} rack=1 zone=a", unused])
    until("the agent has read the file", lambda: '"task":"unused"' in c.log("agent-chat"))
    assert (c.gateways["a"].owners(), c.log("agent-chat").count("is leaving")) == (before, left)
    return "lines and labels in another order move no session; a new zone registers its server again, and no request fails"


def m4(c: PickerStack) -> str:
    gateway, picker = c.gateways["cut-off"], c.pickers["cut-off"]
    c.settle("cut-off")
    until("the picker is ready", lambda: picker.health("readiness") == "SERVING")
    with gateway.paused(session("m4")):
        outage = time.monotonic()
        c.processes["distributor"].kill()
        until("requests are refused", lambda: gateway.ask().status != 200)
        assert time.monotonic() - outage >= STALE_AFTER
        assert (picker.health("readiness"), picker.health("liveness")) == ("NOT_SERVING", "SERVING")
        gateway.ask().refusal(503, "stale_assignment")
        for headers in ({}, {"connection": "upgrade", "upgrade": "websocket"}):
            gateway.ask(headers, None).refusal(503, "stale_assignment")
    return f"requests pass for {STALE_AFTER} s, then get 503 and readiness fails; an open stream ends normally"


def m5(c: PickerStack) -> str:
    gateway, old = c.gateways["cut-off"], c.servers[0]
    name = next(n for n in range(999) if c.gateways["a"].ask(session(n)).server == old.address)
    c.servers[0] = ModelServer("model-5", c.free_port())
    c.list_servers(c.servers)
    c.spread(c.servers)
    c.start_distributor()

    def is_routed() -> bool:
        answer = gateway.ask(session(name))
        if answer.status == 503:
            return not answer.refusal(503, "stale_assignment")
        assert answer.server != old.address, "a request went to the old server"
        return True

    until("the picker routes again", is_routed)
    assert gateway.owners() == c.gateways["a"].owners()
    return "503 until the list is fresh, and no request to the replaced server"


def shutdown(c: PickerStack) -> str:
    picker, process = c.pickers["b"], c.processes["b"]
    with c.gateways["b"].paused(session("stop")):
        process.terminate()
        until("the port is closed", lambda: picker.health("liveness") == "UNAVAILABLE")
        # Other servers of Mandoline end their streams one second after their port has closed.
        with suppress(subprocess.TimeoutExpired):
            process.wait(2)
        assert process.poll() is None
    assert process.wait(DEADLINE) == 0
    return "after SIGTERM the port closes, an open stream ends normally, and then the picker exits"
