"""Writes with an `Idempotency-Key`, which a proxy repeats at the next owner."""

import os
import signal

from clients import Stream
from history import History
from service import JOB, Service


def repeats_after_a_crash(service: Service, _: History) -> None:
    service.processes["proxy"].kill()
    service.processes["proxy"].wait()
    port = service.free_port()
    service.start_proxy(port, "--job", JOB, "--key", "path:0", "--idempotency-keys")
    service.start_gates("a", "b", "c")

    def send(gate: str, key: str, *headers: str) -> Stream:
        request = Stream(port, "POST", f"/{key}/held", "content-length: 0", *headers)
        service.until(f"{gate} has the request", lambda: emit(gate, key, "nothing"))
        return request

    def emit(gate: str, key: str, output: str) -> bool:
        return service.control(gate, "emit", key=key, id="x", output=output) is not None

    def finish_at_next_owner(key: str, request: Stream, *gates: str) -> None:
        service.until("the next owner has the request", lambda: any(emit(gate, key, "end") for gate in gates))
        request.read_head(200)

    # The server dies before one response, and before the gate could save the change of another.
    running, unsaved, plain = service.keys_of("a", 3)
    requests = {key: send("a", key, f"idempotency-key: {key}") for key in [running, unsaved]}
    without_id = send("a", plain)
    service.control("a", "fail", key=unsaved, fault="hang")
    assert emit("a", unsaved, "end")
    os.kill(service.control("a", "report")["pid"], signal.SIGKILL)
    without_id.read_head(502)
    for key, request in requests.items():
        finish_at_next_owner(key, request, "b", "c")

    [key] = service.keys_of("b", 1)
    request = send("b", key, "idempotency-key: 7")
    service.processes["b"].kill()
    finish_at_next_owner(key, request, "c")


CASES = [repeats_after_a_crash]
