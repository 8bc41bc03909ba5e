"""The database is away, or cannot write."""

import os
import subprocess
import time
from contextlib import suppress

from clients import EventStream, WebSocket
from history import History, assert_store_error
from postgres import NOBODY
from relay import Relay
from service import Service


def minute_outage(service: Service, history: History) -> None:
    # Only the keys of `a` fail, so that callers and the leader could take that task for broken.
    service.start_gates("a", "b")
    *written, unchanged = service.keys_of("a", 5)
    read = [unchanged, *service.keys_of("b", 3)]
    history.append(*written, *read)

    service.database.crash()
    end = time.monotonic() + 60
    with history.busy(*written, "new"):
        service.until_store_fails("PostgreSQL")
        while time.monotonic() < end:
            assert [history.try_read(key).status for key in read] == [200] * len(read)
            assert_no_task_is_ejected(service)
            time.sleep(1)
        assert "PostgreSQL" in service.tasks()["a"]["store"]["problem"]
        assert service.metric("a", "agent_store_failures_total") > 0
        failures = list(history.failures)
        service.database.start()
        history.until_progress(*written, "new")

    assert {failure.status for failure in failures} == {502, 503}, failures
    for failure in failures:
        cause = "may or may not have had an effect" if failure.status == 502 else "cannot be served from the store"
        assert failure.is_store_error and cause in failure.text, failure
    assert "Connection refused" in service.log("a")
    service.until_store_works()
    assert "work_lost" not in service.alarms()
    history.check_after_crash()


def assert_no_task_is_ejected(service: Service) -> None:
    tasks = service.tasks()
    assert tasks.keys() == {"a", "b"}, tasks
    assert all(task["slices"] and not task["avoided_by"] and not task["limited"] for task in tasks.values()), tasks
    assert service.metric("proxy", "proxy_tasks_avoided") == 0


def short_outage(service: Service, history: History) -> None:
    service.start_gates("a", "b")
    keys = [*service.keys_of("a", 2), *service.keys_of("b", 2)]
    with history.busy(*keys):
        history.until_progress(*keys)
        service.database.crash()
        with history.busy("new"):
            time.sleep(5)
            service.database.start()
            history.until_progress(*keys, "new")
    assert not history.failures, history.failures
    history.check()


def drain_in_outage(service: Service, history: History) -> None:
    service.start_gates("a", "b")
    keys = unsaved, unchanged = service.keys_of("a", 2)
    history.append(*keys)

    service.database.crash()
    assert_store_error(history.try_append(unsaved), 502)
    drained = service.run("task", "drain", "a", "--wait", "--within", "15s")
    assert drained.returncode == 1, drained
    assert [service.owner(key) for key in keys] == ["a", "a"]
    history.until_read(unchanged)

    service.database.start()
    service.until("the drain ends", lambda: service.tasks()["a"]["slices"] == 0)
    history.check()
    assert "work_lost" not in service.alarms()


def one_task_cut_off(service: Service, history: History) -> None:
    relay = Relay(service)
    service.start_gate("a", url=relay.url)
    service.start_gates("b", "c")
    *written, set_back = service.keys_of("a", 4)
    history.append(*written, set_back)
    row = f"WHERE key = '{set_back}'"
    older = service.database.sql(f"SELECT format('(%L, %L)', version, state) FROM mandoline_state {row}")
    history.append(set_back)
    newest = service.database.state(set_back)

    # The other tasks have no keys, and so do not poll yet. One row goes back as in a failover.
    relay.is_open.clear()
    service.database.sql(f"UPDATE mandoline_state SET (version, state) = {older} {row}")
    with history.busy(*written):
        service.until("the task has no slices", lambda: service.tasks()["a"]["slices"] == 0)
        history.until_progress(*written)
        service.until("the only copy is saved", lambda: service.database.state(set_back) == newest)
        service.until_store_fails("at a, ")

        relay.is_open.set()
        service.until_serving("a")
        history.until_progress(*written)
    assert "work_lost" not in service.alarms()
    history.check_after_crash()


def rooms_in_outage(service: Service, history: History) -> None:
    service.start_gate("a")
    talking = {"socket": WebSocket(service.port, "socket"), "stream": EventStream(service.port, "stream")}
    quiet = WebSocket(service.port, "quiet")
    for key, member in [*talking.items(), ("quiet", quiet)]:
        assert history.try_append_in_room(key, member)

    # The gate cuts these connections, and so the server drops both rooms.
    service.database.crash()
    for key, member in talking.items():
        assert not history.try_append_in_room(key, member)
    service.database.start()

    history.until_appended(*talking)
    assert history.try_append_in_room("quiet", quiet)
    history.check()
    history.check_after_crash()


def full_disk(service: Service, history: History) -> None:
    # Only the table is on the small disk. With its log there, PostgreSQL would stop, as in any other outage.
    disk = service.database.folder / "disk"
    subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=1m", "tmpfs", disk], check=True)
    service.cleanup.callback(subprocess.check_call, ["umount", "--lazy", str(disk)])
    os.chown(disk, NOBODY, NOBODY)
    service.database.sql(f"CREATE TABLESPACE small LOCATION '{disk}'; ALTER TABLE mandoline_state SET TABLESPACE small")
    service.start_gate("a")
    history.append("ann", "bob")

    with suppress(OSError):
        (disk / "filler").write_bytes(bytes(1 << 20))
    assert_store_error(history.try_append("ann", padding=100_000), 502)
    service.until_store_fails("No space left")
    assert_store_error(history.try_read("ann"), 503)
    assert history.try_read("bob").status == 200

    (disk / "filler").unlink()
    history.until_appended("ann")
    service.until_store_works()
    history.check()


CASES = [minute_outage, one_task_cut_off, short_outage, drain_in_outage, rooms_in_outage, full_disk]
