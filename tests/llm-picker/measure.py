"""Compares the CPU time of `mandoline proxy` with that of Envoy and a picker together."""

import statistics
from contextlib import closing

from client import CHAT_PATH, Gateway, chat, session, until
from cluster import PickerStack
from harness import cpu_seconds
from servers import EVENTS

# A token has four bytes.
BODY = chat("word" * 100_000)
ROUNDS = 5
# The kernel counts in steps of 10 ms, and a request may take less than 1 ms.
REQUESTS = 500


def measure(c: PickerStack) -> None:
    # Each of the three programs has one worker thread.
    c.env["TOKIO_WORKER_THREADS"] = "1"
    c.start_envoy([c.start_picker("a")])
    proxy = Gateway(c.free_port())
    ports = ["--listen", f"127.0.0.1:{proxy.port}", "--admin", f"127.0.0.1:{c.free_port()}"]
    c.start("proxy", "proxy", "--job", "chat", "--key", "llm-session", "--workers", "1", *ports)
    c.wait_for_port("proxy", proxy.port)
    until("both route", lambda: proxy.ask().status == c.gateways["a"].ask().status == 200)
    c.spread(c.servers)
    ratios = []
    for number in range(ROUNDS + 1):
        (own,) = run_round(c, proxy, ["proxy"])
        envoy, picker = run_round(c, c.gateways["a"], ["envoy", "a"])
        # The first round warms up.
        if number:
            ratios.append(own / (envoy + picker))
            print(f"ms a request: proxy {own:.2f}, Envoy {envoy:.2f} + picker {picker:.2f}; ratio {ratios[-1]:.2f}")
    print(f"proxy / (Envoy + picker): {statistics.median(ratios):.2f}, the median of {ROUNDS} rounds")


def run_round(c: PickerStack, gateway: Gateway, processes: list[str]) -> list[float]:
    """Returns the milliseconds of each process for one request."""
    pids = [c.processes[name].pid for name in processes]
    before = [cpu_seconds(pid) for pid in pids]
    with closing(gateway.connect()) as connection:
        for number in range(REQUESTS):
            connection.request("POST", CHAT_PATH, BODY, session(number % 50))
            assert connection.getresponse().read() == b"".join(EVENTS)
    return [(cpu_seconds(pid) - start) * 1000 / REQUESTS for pid, start in zip(pids, before, strict=True)]
