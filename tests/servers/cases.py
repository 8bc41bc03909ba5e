"""What a gate does for real servers, each started as its own docs start it."""

import os
import re
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
from cluster import HERE, PORTS, TIMEOUT_SECONDS, Job, Process, ask, mandoline, until
from harness import REPOSITORY

HTTP = "--key path:0 --hook /_unload --state own"
UVICORN = f"{HTTP} -- uvicorn asgi_app:app --port {{port}}"
GUNICORN = f"{HTTP} --health /health --host-header shop.example -- gunicorn -b 127.0.0.1:{{port}} django_site"
KEY = (("x-key", "ann"),)


def gets_keys_drains_and_leaves_nothing(name: str, line: str, folder: str) -> None:
    job = Job(name)
    first = job.gate("a", line, folder)
    until("the key", lambda: ask(first.port, "/ann") == (200, "ann"))
    second = job.gate("b", line, folder)
    job.until_spread(2)
    job.drain("a")
    assert ask(second.port, "/ann") == (200, "ann")
    first.stop()
    second.kill()


def a_process_in_a_session_of_its_own_ends_with_its_gate() -> None:
    gate = Job("sessions").gate("a", f"{HTTP} -- setsid --fork --wait uvicorn asgi_app:app --port {{port}}")
    gate.until_logged("Task is registered")
    gate.kill()


def several_workers_are_refused_with_a_hook_and_raise_the_alarm_without() -> None:
    # `check` shows one alarm of a kind for each job.
    single = [
        Job("npm").gate("npm", f"{HTTP} --insecure -- npm start", "express", ANYWHERE="yes"),
        Job("gunicorn").gate("a", GUNICORN),
        Job("pool").gate("a", UVICORN, POOL="yes"),
    ]
    for gate in single:
        gate.until_logged("Task is registered")
    refused = [
        Job("uvicorn-2").gate("a", f"{UVICORN} --workers 2"),
        Job("gunicorn-2").gate("a", f"{GUNICORN} --workers 2"),
        Job("cluster-2").gate("a", f"{HTTP} -- node cluster.mjs", "express"),
    ]
    hookless = Job("hookless").gate("hookless", "--key path:0 -- node cluster.mjs", "express")
    for gate in refused:
        assert gate.process.wait(TIMEOUT_SECONDS) == 2, gate.log()
        assert "several workers" in gate.log() and "Task is registered" not in gate.log(), gate.log()
        assert not gate.processes()
    until("the alarm", partial(has_alarm, "the server of hookless has 2 workers"))
    assert has_alarm("the server of npm listens on all addresses")
    assert not any("several workers" in gate.log() for gate in single)
    with ThreadPoolExecutor() as threads:
        list(threads.map(Process.kill, [*single, hookless]))


def has_alarm(text: str) -> bool:
    return text in mandoline("check").stdout


def a_server_that_ignores_its_port_or_its_host_is_explained() -> None:
    job = Job("mistakes")
    deaf = job.gate("a", f"{HTTP} -- uvicorn asgi_app:app")
    strict = job.gate("b", GUNICORN.replace("--host-header shop.example", ""))
    strict.until_logged("give --host-header NAME")
    strict.stop()
    assert deaf.process.wait(TIMEOUT_SECONDS) == 2
    assert "listens at port 8000" in deaf.log() and "--port {port}" in deaf.log()
    assert not deaf.processes()


def a_server_takes_no_input_from_a_terminal() -> None:
    keyboard, terminal = os.openpty()
    gate = Job("terminal").gate("a", "--key path:0 -- sh -c 'test -t 0; echo exit $?; read line'", stdin=terminal)
    os.write(keyboard, b"typed\n")
    gate.until_logged("exit 1")
    gate.stop()
    assert os.read(terminal, 99) == b"typed\n"


def grpc_gate(job: Job, task: str, has_hook: bool, more: str = "") -> Process:
    port, hook = next(PORTS), next(PORTS)
    options = f"--key header:x-key --for grpc://127.0.0.1:{port} --health tcp --subscriptions test.Test/Watch"
    options += f" --hook http://127.0.0.1:{hook}/unload --state own" if has_hook else " --state rebuild"
    gate = job.gate(task, f"{options}{more} -- python3 grpc_server.py {{port}} {hook}")
    gate.until_logged("Task is registered")
    return gate


def unary(channel: grpc.Channel, method: str) -> "grpc.UnaryUnaryMultiCallable[bytes, bytes]":
    return channel.unary_unary(f"/test.Test/{method}")


def watch(channel: grpc.Channel) -> "grpc.UnaryStreamMultiCallable[bytes, bytes]":
    return channel.unary_stream("/test.Test/Watch")


def echo(channel: grpc.Channel) -> bytes | None:
    call = unary(channel, "Echo").future(b"hi", metadata=KEY, timeout=TIMEOUT_SECONDS)
    return None if call.exception() else call.result()


def a_move_ends_subscriptions_of_grpc_at_once() -> None:
    job = Job("grpc")
    first = grpc_gate(job, "a", has_hook=True)
    # The pin keeps the key here when the second task joins.
    mandoline("assignment pin grpc key:ann a")
    second = grpc_gate(job, "b", has_hook=True)
    job.until_spread(2)
    proxy = job.proxy("header:x-key")
    direct, proxied = (grpc.insecure_channel(f"127.0.0.1:{it.port}") for it in (first, proxy))
    until("the key", lambda: echo(direct) == echo(proxied) == b"hi")
    # More than hyper allows by default. Half of them have no head yet.
    calls = [(direct, b"first")] * 105 + [(direct, b"")] * 105 + [(proxied, b"first"), (proxied, b"")]
    streams = [watch(channel)(request, metadata=KEY) for channel, request in calls]
    for stream, (_, request) in zip(streams, calls, strict=True):
        assert not request or next(stream) == request
    first.until_logged("call began", len(streams))
    assert echo(direct) == b"hi"

    job.drain("a")
    assert {stream.code() for stream in streams} == {grpc.StatusCode.UNAVAILABLE}
    first.until_logged("call was cancelled", len(streams))
    assert '"keys":["ann"],"reason":"moved"' in first.log()
    assert echo(proxied) == b"hi"
    first.stop()
    second.kill()


def a_gate_forwards_calls_and_subscriptions_of_grpc() -> None:
    job = Job("grpc-backhaul")
    owner = grpc_gate(job, "a", has_hook=True, more=" --backhaul")
    mandoline("assignment pin grpc-backhaul key:ann a")
    near = grpc_gate(job, "b", has_hook=True, more=" --backhaul")
    job.until_spread(2)
    channel = grpc.insecure_channel(f"127.0.0.1:{near.port}")
    assert echo(channel) == b"hi"
    stream = watch(channel)(b"first", metadata=KEY)
    assert next(stream) == b"first"
    owner.until_logged("call began")

    # The stop does not wait for the subscription, and does not count it as a loss.
    near.stop()
    assert stream.code() == grpc.StatusCode.UNAVAILABLE
    owner.until_logged("call was cancelled")
    owner.kill()


def grpc_has_its_mark_in_the_initial_metadata() -> None:
    port, hook = next(PORTS), next(PORTS)
    options = f"--key header:x-key --for grpc://127.0.0.1:{port} --health tcp --hook http://127.0.0.1:{hook}/keys"
    job = Job("grpc-marks")
    gate = job.gate("a", f"{options} --carry -- python3 grpc_counters.py {{port}} {hook}")
    job.until_spread(1)
    channel = grpc.insecure_channel(f"127.0.0.1:{job.proxy('header:x-key').port}")

    def call(method: str) -> "grpc._CallFuture[bytes]":
        return unary(channel, method).future(b"", metadata=KEY, timeout=TIMEOUT_SECONDS)

    first = call("Count")
    assert first.result() == b"1" and "mandoline-mark" not in dict(first.initial_metadata())
    assert list(watch(channel)(b"", metadata=KEY, timeout=TIMEOUT_SECONDS)) == [b"2"]
    assert call("Refuse").code() == grpc.StatusCode.NOT_FOUND
    assert "mandoline-mark" in call("Unmarked").details()
    assert call("Count").result() == b"3"
    gate.kill()


def the_helper_file_marks_each_response(name: str, command: str, folder: str, ways: list[str]) -> None:
    """visit.mjs counts in each way, and fails on any response that it does not expect."""
    job = Job(name)
    line = f"--key query:room --hook /_keys --carry -- {command}"
    gate = job.gate("a", line, folder, PYTHONPATH=str(REPOSITORY / "bindings/keys/python"))
    job.until_spread(1)
    visit = ["node", str(HERE / "express/visit.mjs"), str(job.proxy("query:room").port), *ways]
    ended = subprocess.run(visit, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert ended.returncode == 0 and ended.stdout.split() == [str(1 + index) for index in range(len(ways))], ended
    gate.kill()


def a_cancel_reaches_a_server_that_nobody_waits_for() -> None:
    job = Job("cancels", "consistency: affinity")
    gate = grpc_gate(job, "a", has_hook=False)
    channel = grpc.insecure_channel(f"127.0.0.1:{job.proxy('header:x-key').port}")
    call = unary(channel, "Wait").future(b"", metadata=KEY)
    gate.until_logged("call began")
    call.cancel()
    # The stop would cut a call that is still under way, and exit with 1.
    gate.stop()
    assert "call was cancelled" in gate.log()


def no_tenant_on_a_local_disk_gets_an_empty_database() -> None:
    job = Job("tenants", "consistency: exclusive, local_disks: 3")
    disks = {name: Path(os.environ["TMPDIR"]) / f"disk-{name}" for name in "abc"}

    def start(name: str) -> Process:
        disks[name].mkdir(exist_ok=True)
        gate = job.gate(name, GUNICORN, DISK=str(disks[name]))
        gate.until_logged("Task is registered")
        return gate

    gates = {name: start(name) for name in disks}
    job.until_spread(3)
    port, done, statuses = job.proxy().port, threading.Event(), Counter[int]()

    def write(tenant: int) -> None:
        last, is_last = 0, False
        while not is_last:
            is_last = done.is_set()
            status, row = ask(port, f"/t{tenant}/rows", "POST")
            statuses[status] += 1
            assert status == 200 or not is_last, row
            if status == 200:
                assert int(row) > last, f"t{tenant} got an empty database"
                last = int(row)
            time.sleep(0.5)

    def databases() -> list[int]:
        return [len(list(disk.glob("*.db"))) for disk in disks.values()]

    with ThreadPoolExecutor(45) as threads:
        tenants = threads.map(write, range(45))
        try:
            until("all tenants", lambda: sum(databases()) == 45)
            os.kill(gates["b"].processes()[2], signal.SIGKILL)
            assert gates["b"].process.wait(TIMEOUT_SECONDS) == 128 + signal.SIGKILL
            gates["b"] = start("b")
            for name, gate in list(gates.items()):
                gate.stop()
                gates[name] = start(name)
        finally:
            done.set()
        list(tenants)
    print(f"  databases on each disk: {databases()}; answers by status: {dict(statuses)}")
    assert sum(databases()) == 45 and all(databases())


def start_dev(command: str, folder: str) -> Process:
    port = next(PORTS)
    dev = Process(f"dev --port-base 0 --listen 127.0.0.1:{port} {HTTP} -- {command}", port, folder)
    dev.until_logged("job app on 3 of your servers")
    assert ask(port, "/ann") == (200, "ann")
    return dev


def dev_stores_the_keys_at_its_end_and_leaves_nothing() -> None:
    dev = start_dev("uvicorn fastapi_app:app --port {port}", "python")
    os.kill(int(re.findall(r"Started server process \[(\d+)", dev.log())[0]), signal.SIGKILL)
    dev.until_logged("Uvicorn running", 4)
    assert ask(dev.port, "/bob") == (200, "bob")
    dev.stop()
    assert re.search(r'(?m)^server-\d \| moved .*"bob"', dev.log()), dev.log()
    start_dev("npm start", "express").kill()


CASES: dict[str, Callable[[], None]] = {
    "mistakes": a_server_that_ignores_its_port_or_its_host_is_explained,
    "express": partial(gets_keys_drains_and_leaves_nothing, "express", f"{HTTP} -- npm start", "express"),
    "uvicorn": partial(gets_keys_drains_and_leaves_nothing, "uvicorn", UVICORN, "python"),
    "django": partial(gets_keys_drains_and_leaves_nothing, "django", GUNICORN, "python"),
    "go": partial(gets_keys_drains_and_leaves_nothing, "go", f"{HTTP} -- go run .", "go"),
    "dev": dev_stores_the_keys_at_its_end_and_leaves_nothing,
    "grpc": a_move_ends_subscriptions_of_grpc_at_once,
    "grpc-marks": grpc_has_its_mark_in_the_initial_metadata,
    "grpc-backhaul": a_gate_forwards_calls_and_subscriptions_of_grpc,
    "keys-ts": partial(
        the_helper_file_marks_each_response,
        "keys-ts",
        "node --import tsx rooms.mjs",
        "express",
        ["polling", "websocket", "upgrade", "ws", "http"],
    ),
    "keys-py": partial(
        the_helper_file_marks_each_response, "keys-py", "uvicorn asgi_rooms:app --port {port}", "python", ["ws", "http"]
    ),
    "cancel": a_cancel_reaches_a_server_that_nobody_waits_for,
    "session": a_process_in_a_session_of_its_own_ends_with_its_gate,
    "terminal": a_server_takes_no_input_from_a_terminal,
    "workers": several_workers_are_refused_with_a_hook_and_raise_the_alarm_without,
    "disks": no_tenant_on_a_local_disk_gets_an_empty_database,
}
