"""A server, the assigners or the database lose their state, and tell nobody."""

from history import History, assert_store_error
from service import Service, gunicorn

KEYS = ["ann", "bob", "cyd"]


def restored_assigner(service: Service, history: History) -> None:
    service.start_gates("a", "b")
    history.append(*KEYS)
    assert service.run("snapshot", "save", "snapshot").returncode == 0
    history.append(*KEYS, "newer")
    service.restore_assigner("snapshot")

    with history.busy("ann"):
        service.until_store_fails("--take-over")
    assert_store_error(history.try_read("bob"), 503)

    service.bind("--take-over")
    history.until_appended(*KEYS)
    history.check()
    service.until_store_works()


def replaced_worker(service: Service, history: History) -> None:
    # The calls of the hook count as requests, so a worker serves about a dozen writes.
    service.start_gate("a", server=gunicorn("--threads", "4", "--max-requests", "40"))
    with history.busy(*KEYS):
        service.until("five new workers", lambda: service.log("a").count("Booting worker") > 5)
        history.until_progress(*KEYS)
    assert service.metric("a", "agent_keys_reloaded_total") > 0
    history.check()
    assert "work_lost" not in service.alarms()


def evicting_server(service: Service, history: History) -> None:
    service.start_gate("a")
    for request in [history.try_append, history.try_read]:
        history.append("ann")
        service.control("a", "evict", key="ann")
        assert_store_error(request("ann"), 502)
        history.check()
    assert service.metric("a", "agent_keys_reloaded_total") == 2

    with history.busy(*KEYS):
        for key in KEYS * 3:
            history.until_progress(key)
            service.control("a", "evict", key=key)

    # The last snapshot before a move must not replace the row either.
    history.until_appended("ann")
    service.control("a", "evict", key="ann")
    service.start_gate("b")
    service.stop_gate("a")
    history.check()
    assert "work_lost" not in service.alarms()


def older_database(service: Service, history: History) -> None:
    service.start_gates("a", "b")
    history.append(*KEYS)
    service.database.back_up()
    history.append(*KEYS, "newer")
    service.database.fail_over()

    # The keys get no request, so their owners have to notice the failover by themselves.
    service.until_store_fails("lost")
    service.until("the rows are back", lambda: all(history.saved(key) == ids for key, ids in history.seen.items()))
    history.check_after_crash()


CASES = [restored_assigner, replaced_worker, evicting_server, older_database]
