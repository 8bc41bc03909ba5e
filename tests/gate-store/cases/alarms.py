"""Keys that wake by themselves."""

import json
import time

from clients import WebSocket, ask
from history import History, assert_store_error
from service import JOB, Service, lists_server

KEYS = [f"key{number}" for number in range(12)]


def alarms_after_a_crash(service: Service, _: History) -> None:
    start_gates(service, "", "a", "b")
    set_alarms(service, in_seconds(5), *KEYS)
    set_alarms(service, "253402300799000", "distant")
    service.crash_and_restart()

    # Nothing here sends a request for a key.
    service.until("all have rung", lambda: due_keys(service) == ["distant"])
    for key in KEYS:
        assert json.loads(service.saved_state(key))["ids"] == ["set", "rung"]


def alarms_in_memory(service: Service, _: History) -> None:
    start_gates(service, "--carry", "a")
    set_alarms(service, in_seconds(8), *KEYS)
    room = WebSocket(service.port, "room")
    room.send("alarm 0")
    assert room.read_through("rung") is not None

    start_gates(service, "--carry", "b")
    service.stop_gate("a")
    # A request would make the gate look for the alarm, so the test asks the servers' file instead.
    service.until("all have rung", lambda: set(KEYS) <= set((service.folder / "rung").read_text().split()))
    for key in KEYS:
        assert ids_of(service, key) == ["set", "rung"]


def bad_alarms(service: Service, history: History) -> None:
    start_gates(service, "", "a")
    set_alarms(service, "-1", "failing", "past")
    invalid = ask(service.port, "POST", "/invalid?id=set&alarm=NaN")
    assert_store_error(invalid, 502)
    service.until_store_fails("invalid header mandoline-alarm")
    service.until("the alarm", lambda: "1 failing" in service.alarms().get("key_alarms_late", ""))
    assert "POST /_keys/alarm?key=KEY got 500" in service.log("a")
    history.append("ann")
    assert [ids_of(service, key) for key in ["failing", "past", "invalid"]] == [["set"], ["set", "rung"], []]

    (service.folder / "mended").touch()
    service.until("its end", lambda: "key_alarms_late" not in service.alarms())
    assert ids_of(service, "failing") == ["set", "rung"]


def undeclared_alarm(service: Service, _: History) -> None:
    service.start_gate("a")
    assert_store_error(ask(service.port, "POST", "/ann?id=set&alarm=0"), 502)
    service.until_store_fails("lacked at the gate's start")


def fatal_alarm(service: Service, history: History) -> None:
    start_gates(service, "", "a", "b", "c")
    history.until_appended(*KEYS)
    set_alarms(service, in_seconds(1), "fatal")
    with service.supervised():
        service.until("the quarantine", lambda: "keys_quarantined" in service.alarms())
        history.until_appended(*KEYS)
        history.check()
    assert due_keys(service) == ["fatal"]


def alarms_follow_a_replaced_state(service: Service, _: History) -> None:
    def put(key: str, **alarm: str) -> None:
        file = service.folder / "new.json"
        file.write_text(json.dumps({"ids": ["put"], **alarm}))
        service.mandoline("store", "put", JOB, key, str(file), "--raw")

    def alarms() -> dict[str, int]:
        lines = service.run("store", "list", JOB, "--by", "due", "--json").stdout.splitlines()
        return {row["key"]: row["alarm"] for row in map(json.loads, lines)}

    distant = 253402300799000
    start_gates(service, "", "a")
    set_alarms(service, str(distant), "earlier", "ended")
    put("earlier", alarm="1")
    put("ended")
    put("new", alarm=str(distant))
    # Nothing here sends a request for a key.
    service.until("the rows have the new times", lambda: alarms() == {"new": distant})

    service.stop_gate("a")
    service.until("the job has no task", lambda: not service.tasks())
    put("ownerless", alarm="1")
    start_gates(service, "", "a")
    service.until("the next task has rung", lambda: alarms() == {"new": distant})
    saved = [json.loads(service.saved_state(key))["ids"] for key in ["earlier", "ownerless", "ended", "new"]]
    assert saved == [["put", "rung"], ["put", "rung"], ["put"], ["put"]], saved


def alarms_after_a_rollback(service: Service, _: History) -> None:
    start_gates(service, "", "a")
    set_alarms(service, "0", "failing")
    service.stop_gate("a")
    (service.folder / "mended").touch()

    service.start_gate("old", "", lists_server("old", "unknown-alarms"))
    assert ask(service.port, "POST", "/failing?id=old").status == 200
    (service.folder / "new.json").write_text(json.dumps({"ids": ["put"]}))
    service.mandoline("store", "put", JOB, "replaced", str(service.folder / "new.json"), "--raw")
    service.stop_gate("old")
    assert due_keys(service) == ["failing"]

    start_gates(service, "", "a")
    service.until("it has rung", lambda: not due_keys(service))
    assert json.loads(service.saved_state("failing"))["ids"] == ["set", "old", "rung"]


def start_gates(service: Service, options: str, *names: str) -> None:
    for name in names:
        service.start_gate(name, options, lists_server(name, "alarms"))


def in_seconds(seconds: float) -> str:
    return str(round((time.time() + seconds) * 1000))


def set_alarms(service: Service, at: str, *keys: str) -> None:
    for key in keys:
        response = ask(service.port, "POST", f"/{key}?id=set&alarm={at}")
        assert response.status == 200, response


def ids_of(service: Service, key: str) -> list[str]:
    ids: list[str] = json.loads(ask(service.port, "GET", f"/{key}").text)
    return ids


def due_keys(service: Service) -> list[str]:
    lines = service.run("store", "list", JOB, "--by", "due", "--json").stdout.splitlines()
    return [json.loads(line)["key"] for line in lines]


CASES = [fatal_alarm, bad_alarms, alarms_after_a_crash, alarms_in_memory, alarms_follow_a_replaced_state]
CASES += [undeclared_alarm, alarms_after_a_rollback]
