"""A reload rolls a bad release back, and passes a good one however long its requests take."""

import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from threading import Event

from history import History
from service import Service

KEYS = ["ann", "bob", "cyd", "dee", "eve", "flo"]
# These clients give up early, as those with a timeout do, and then ask again.
PATIENCE_SECONDS = 3
PAUSE_SECONDS = 0.2


def bad_releases(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append(*KEYS)
    for release, cause in [
        ("forgets", "it has failed on 6 of 6 saved rows"),
        ("hangs", "the new server does not respond"),
        ("cuts", "fails more often than the old one"),
    ]:
        with traffic(service, [("POST", f"/{key}/ping") for key in KEYS]):
            reload = deploy(service, release)
        assert reload.returncode == 1 and cause in reload.stderr, reload
        assert "the old server serves on" in reload.stderr, reload
        history.append(*KEYS)
    history.check()


def slow_release(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append(*KEYS)
    requests = [("POST", "ping"), ("GET", "poll"), ("GET", "trickle")]
    with traffic(service, [(method, f"/{key}/{path}") for key in KEYS for method, path in requests]):
        reload = deploy(service, "good")
    assert reload.returncode == 0 and "has passed the canary" in reload.stdout, reload
    assert "has read 6 of 6 saved rows" in reload.stdout, reload
    history.check()


def release_without_database(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append(*KEYS)
    with traffic(service, [("POST", f"/{key}/query") for key in KEYS]):
        reload = deploy(service, "good")
    assert reload.returncode == 0, reload
    history.check()


def deploy(service: Service, release: str) -> subprocess.CompletedProcess[str]:
    (service.folder / "release").write_text(release)
    return service.run("reload", f"127.0.0.1:{service.gate_ports['a']}")


@contextmanager
def traffic(service: Service, requests: list[tuple[str, str]]) -> Iterator[None]:
    """Repeats each request, whatever its outcome. The block begins when each has ended once."""
    stop = Event()

    def send(method: str, path: str) -> None:
        connection = HTTPConnection("127.0.0.1", service.port, timeout=PATIENCE_SECONDS)
        with closing(connection), suppress(OSError, HTTPException):
            connection.request(method, path)
            connection.getresponse().read()

    def repeat(request: tuple[str, str], has_begun: Event) -> None:
        while not stop.is_set():
            send(*request)
            has_begun.set()
            time.sleep(PAUSE_SECONDS)

    with ThreadPoolExecutor(len(requests)) as threads:
        begun = [Event() for _ in requests]
        clients = threads.map(repeat, requests, begun)
        try:
            for event in begun:
                event.wait()
            yield
        finally:
            stop.set()
        list(clients)


CASES = [bad_releases, slow_release, release_without_database]
