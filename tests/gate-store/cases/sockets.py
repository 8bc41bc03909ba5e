"""A server whose command has `{socket}` listens at a Unix socket."""

import os
import re
import signal
import stat
from contextlib import closing
from pathlib import Path

from clients import WebSocket, ask
from history import History
from service import Service, gunicorn, lists_server

KEYS = ["ann", "bob", "cyd"]
SOCKET = "socket={socket}"


def unix_socket(service: Service, history: History) -> None:
    parent = set_tmpdir(service, "tmp")
    service.start_gate("a", server=lists_server("a", SOCKET, "inline"))
    first = socket_of(service, "a")
    assert first.is_socket() and list(parent.iterdir()) == [first.parent]
    assert stat.S_IMODE(first.parent.stat().st_mode) == 0o700

    history.append(*KEYS)
    for port in [service.port, service.gate_ports["a"]]:
        assert ask(port, "GET", "/_keys?key=ann", {"mandoline-hook": "1"}).status == 404
    # A room drops its list when its last member leaves, so this key is no part of the history.
    with closing(WebSocket(service.port, "room")) as member:
        member.send("hello")
        assert member.read_through("hello") and history.saved("room") == ["hello"]

    reload = service.run("reload", f"127.0.0.1:{service.gate_ports['a']}")
    assert reload.returncode == 0, reload
    second = socket_of(service, "a")
    assert second.parent != first.parent
    service.until("the old folder is removed", lambda: list(parent.iterdir()) == [second.parent])
    history.append(*KEYS)

    service.start_gate("b", server=lists_server("b", SOCKET))
    service.stop_gate("a")
    assert list(parent.iterdir()) == [socket_of(service, "b").parent]
    history.until_appended(*KEYS)
    history.check()


def refused_sockets(service: Service, _: History) -> None:
    for folder, server, cause in [
        ("x" * 100, lists_server("a", SOCKET), "set TMPDIR to a shorter path"),
        ("open", lists_server("a", SOCKET, "open"), "mandoline-hook"),
        ("workers", gunicorn("--workers", "2", address="unix:{socket}"), "several workers (2)"),
    ]:
        parent = set_tmpdir(service, folder)
        ended = service.run(*service.gate_command("a", server=server))
        assert ended.returncode == 2 and cause in ended.stderr, ended
        assert not list(parent.glob("mandoline-*")), cause
    assert not service.tasks()


def replaced_worker_at_a_socket(service: Service, history: History) -> None:
    service.start_gate("a", server=gunicorn("--threads", "4", address="unix:{socket}"))
    history.append(*KEYS)
    service.until("the gate finds the worker", lambda: "Watching the worker" in service.log("a"))
    [worker] = re.findall(r"Booting worker with pid: (\d+)", service.log("a"))
    os.kill(int(worker), signal.SIGKILL)
    service.until("the gate notices", lambda: "has replaced its worker process, so" in service.log("a"))
    history.until_appended(*KEYS)
    history.check()


def set_tmpdir(service: Service, name: str) -> Path:
    folder = service.folder / name
    folder.mkdir()
    service.env["TMPDIR"] = str(folder)
    return folder


def socket_of(service: Service, gate: str) -> Path:
    return Path((service.folder / f"{gate}.port").read_text())


CASES = [unix_socket, refused_sockets, replaced_worker_at_a_socket]
