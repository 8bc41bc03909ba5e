"""A gate says what a traced request has waited for, and passes the request's context to the hook."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

from clients import Response, ask
from history import History
from service import Service

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
PARENT = f"00-{TRACE}-00f067aa0ba902b7"
SAMPLED = {"traceparent": f"{PARENT}-01", "tracestate": "shop=7"}


def traced_waits(service: Service, _: History) -> None:
    service.start_gate("a")
    gate = service.gate_ports["a"]
    assert "load" in waits_behind_lock(service, "GET")
    assert list(waits_behind_lock(service, "POST")) == ["save"]
    calls = {f"{method} ann {PARENT}-01 shop=7" for method in ["PUT", "GET"]}
    assert set(service.control("a", "report")["traced"]) == calls

    assert not waits_of(ask(gate, "POST", "/bob?id=1"), 200)
    assert not waits_of(ask(gate, "POST", "/cyd?id=1", {"traceparent": f"{PARENT}-00"}), 200)
    assert not waits_of(ask(service.port, "POST", "/dan?id=1", SAMPLED), 200)
    # The gate has seen that trace, so the proxy must have removed the header.
    assert any(f"PUT dan 00-{TRACE}-" in call for call in service.control("a", "report")["traced"])


def traced_timeout(service: Service, _: History) -> None:
    """A request waits for its key's eviction, which never ends."""
    service.start_gate("a", "--idle-after 1s")
    assert ask(service.port, "POST", "/stuck?id=1").status == 200
    service.until("the eviction", lambda: "stuck" in service.control("a", "report")["forgotten"])
    waits = waits_of(ask(service.gate_ports["a"], "POST", "/stuck?id=2", SAMPLED), 503)
    # The gate gives up after 10 s.
    assert list(waits) == ["move"] and waits["move"].stop >= 9_000_000, waits


def waits_behind_lock(service: Service, method: str) -> dict[str, range]:
    """The gate reports no wait for work that is done at once, so the database holds this request up."""
    began = time.monotonic()
    with ThreadPoolExecutor(1) as thread, service.database.saves_blocked():
        response = thread.submit(ask, service.gate_ports["a"], method, "/ann?id=1", SAMPLED)
        service.until("the gate waits", lambda: service.database.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
    waits = waits_of(response.result(), 200)
    assert all(wait.stop < (time.monotonic() - began) * 1e6 for wait in waits.values()), waits
    return waits


def waits_of(response: Response, status: int) -> dict[str, range]:
    """Returns the microseconds of each wait, counted from the request's arrival."""
    assert response.status == status, response
    header = response.headers.get("mandoline-waits")
    waits = {}
    for item in [] if header is None else header.split(", "):
        parts = re.fullmatch(r"(move|load|save)=(\d+)\+(\d+)", item)
        assert parts, header
        waits[parts[1]] = range(int(parts[2]), int(parts[2]) + int(parts[3]))
    return waits


CASES = [traced_timeout, traced_waits]
