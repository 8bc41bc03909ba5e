"""The GET by which the gate takes a key's state."""

import time
from concurrent.futures import ThreadPoolExecutor

from history import History, assert_store_error
from service import Service, lists_server

MIB = 1 << 20


def failing_get(service: Service, history: History) -> None:
    # The last two come from a serialiser that fails after the head: an empty body, and one without a length.
    faults = ["500", "409", "hang", "200", "unframed"]
    service.start_gate("a")
    history.append(*faults)
    for fault in faults:
        service.control("a", "fail", key=fault, fault=fault)

    with history.busy("healthy"), ThreadPoolExecutor(len(faults)) as pool:
        for response in pool.map(history.try_append, faults):
            assert_store_error(response, 502)
        service.until_store_fails("GET")
        history.append("new")
    assert len(history.failures) == len(faults), history.failures
    assert [history.saved(fault) for fault in faults] == [history.seen[fault] for fault in faults]

    for fault in faults:
        service.control("a", "fail", key=fault, fault="")
    history.until_appended(*faults)
    service.until_store_works()
    history.check()


def many_hanging_gets(service: Service, history: History) -> None:
    keys = [f"hanging{number}" for number in range(40)]
    service.start_gate("a")
    history.append("healthy", *keys)
    for key in keys:
        service.control("a", "fail", key=key, fault="hang")

    # The gate looks for changes by timers after each pause. Those GETs hang too, and later their retries.
    for _ in range(6):
        time.sleep(2)
        history.append("healthy")
    service.until_store_fails("GET")


def etags(service: Service, history: History) -> None:
    service.start_gate("a", server=lists_server("a", "etag"))
    history.append("ann")
    saves = service.metric("a", "agent_store_saves_total")
    for _ in range(5):
        assert history.try_read("ann").status == 200
    assert service.control("a", "report")["not_modified"] >= 5
    assert service.metric("a", "agent_store_saves_total") == saves

    # The first write after each load has the same ETag as the one before, but another state.
    for _ in range(3):
        service.control("a", "evict", key="ann")
        history.until_appended("ann")
        assert history.saved("ann") == history.seen["ann"]

    with history.busy("ann", "bob"):
        history.until_progress("ann", "bob")
    history.check_after_crash()


def large_state(service: Service, history: History) -> None:
    service.start_gate("a")
    assert history.try_append("ann", padding=MIB).status == 200
    assert_store_error(history.try_append("ann", padding=16 * MIB), 502)
    service.until("the cause is in the log", lambda: "16 MiB" in service.log("a"))

    acknowledged = list(history.seen["ann"])
    history.until_read("ann")
    assert history.seen["ann"] == acknowledged
    history.append("ann")
    history.check()


def timer_without_output(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append("ann")
    history.seen["ann"].append(history.append_by_timer("a", "ann"))
    service.until("the change is saved", lambda: history.saved("ann") == history.seen["ann"])
    # An eviction would save the change too.
    assert "ann" not in service.control("a", "report")["forgotten"]


def timer_before_move(service: Service, history: History) -> None:
    service.start_gates("a", "b")
    (key,) = service.keys_of("a", 1)
    history.append(key)
    history.seen[key].append(history.append_by_timer("a", key))
    service.mandoline("task", "drain", "a", "--wait")
    history.check_after_crash()


def timer_before_eviction(service: Service, history: History) -> None:
    # The default of five minutes is longer than the whole suite.
    service.start_gate("a", "--store --idle-after 10s")
    history.append("ann")
    history.seen["ann"].append(history.append_by_timer("a", "ann"))
    service.until("the eviction", lambda: service.control("a", "report")["forgotten"].get("ann") == "idle")
    history.check()
    assert "work_lost" not in service.alarms()


CASES = [
    failing_get,
    many_hanging_gets,
    etags,
    large_state,
    timer_without_output,
    timer_before_move,
    timer_before_eviction,
]
