"""State that is deleted because it has not changed for a while."""

import time
from itertools import count

from clients import WebSocket, ask
from history import History
from service import Service

from cases.alarms import ids_of, set_alarms, start_gates

LIFETIME = 3
KEYS = [f"key{number}" for number in range(12)]


def expiry_in_a_store(service: Service, _: History) -> None:
    start_gates(service, "", "a")
    for key in KEYS:
        write(service, key)
    service.stop_gate("a")

    start_gates(service, f"--expire-after {LIFETIME}s", "b")
    check_what_is_spared(service, "b")
    # No request has loaded these.
    assert [service.saved_state(key) for key in [*KEYS, "read"]] == [""] * (len(KEYS) + 1)
    assert service.metric("b", "agent_keys_reloaded_total") == 0


def expiry_in_memory(service: Service, _: History) -> None:
    start_gates(service, f"--carry --expire-after {LIFETIME}s", "a")
    check_what_is_spared(service, "a")
    assert "work_lost" not in service.alarms()


def age_moves_with_its_key(service: Service, _: History) -> None:
    """No gate keeps the key for its lifetime, so it would never expire if a move renewed it."""
    options = f"--carry --expire-after {2 * LIFETIME}s"
    names = (f"g{number}" for number in count())
    owner = next(names)
    start_gates(service, options, owner)
    began = time.monotonic()
    write(service, "ann")

    def has_expired_after_a_move() -> bool:
        nonlocal owner
        former, owner = owner, next(names)
        start_gates(service, options, owner)
        service.stop_gate(former)
        return ids_of(service, "ann") == []

    service.until("the expiry", has_expired_after_a_move)
    assert time.monotonic() > began + 2 * LIFETIME


def check_what_is_spared(service: Service, gate: str) -> None:
    set_alarms(service, "253402300799000", "alarm")
    room = WebSocket(service.port, "room")
    room.send("joined")
    assert room.read_through("joined") is not None
    for key in ["busy", "ticking", "read"]:
        write(service, key)
    service.until("a key that is only read has expired", lambda: ids_of(service, "read") == [])

    # The key begins anew, and its lifetime counts from the last of its writes.
    write(service, "read")
    halfway = time.monotonic() + LIFETIME / 2
    service.until("half of its lifetime", lambda: time.monotonic() > halfway)
    renewed = time.monotonic()
    write(service, "read")
    service.until("it has expired again", lambda: ids_of(service, "read") == [])
    assert time.monotonic() > renewed + LIFETIME

    assert [ids_of(service, key) for key in ["alarm", "room"]] == [["set"], ["joined"]]
    assert all("id" in ids_of(service, key) for key in ["busy", "ticking"])
    (service.folder / "rest").touch()
    service.until("the metric", lambda: service.metric(gate, "agent_keys_expired_total") >= 2)
    room.close()


def write(service: Service, key: str) -> None:
    response = ask(service.port, "POST", f"/{key}?id=id")
    assert response.status == 200, response


CASES = [age_moves_with_its_key, expiry_in_a_store, expiry_in_memory]
