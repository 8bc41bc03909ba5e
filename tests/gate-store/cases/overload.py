"""The database gets more work than it can do."""

import resource
import time
from concurrent.futures import ThreadPoolExecutor

from history import History, assert_store_error
from service import JOB, Service

MIB = 1 << 20
# Each row costs time, so batches do not help. The database then writes ten rows a second on one connection.
SLOW_ROWS = """
    CREATE FUNCTION nap() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NULL; END';
    CREATE TRIGGER nap AFTER INSERT OR UPDATE ON mandoline_state FOR EACH ROW EXECUTE FUNCTION nap()"""


def too_many_writers(service: Service, history: History) -> None:
    service.start_gate("a")
    keys = [f"key{number}" for number in range(70)]
    history.append("quiet", *keys)

    def is_refusing() -> bool:
        assert history.try_read("quiet").status == 200
        return any("overloaded" in failure.text for failure in history.failures)

    def count_saved() -> int:
        return sum(len(history.seen[key]) for key in keys)

    service.database.sql(SLOW_ROWS)
    with history.busy(*keys):
        service.until("writes are refused", is_refusing)
        service.until_store_fails("requests failed")
        before = count_saved()
        service.until("others go on", lambda: is_refusing() and count_saved() > before + 20)
        service.database.sql("DROP TRIGGER nap ON mandoline_state")
        history.until_progress(*keys)

    for failure in history.failures:
        assert_store_error(failure, *([503] if "overloaded" in failure.text else [502, 503]))
    refused = sum(failure.status == 503 for failure in history.failures)
    assert sum(len(history.sent[key]) - len(history.saved(key)) for key in keys) == refused
    service.until_store_works()
    history.check()


def after_the_overload(service: Service, history: History) -> None:
    """Writes that have timed out leave changes, and new writes do not wait until those are saved."""
    service.start_gate("a")
    keys = [f"key{number}" for number in range(400)]
    history.append("quiet", *keys)
    unchanged_bytes = len(service.saved_state("quiet"))

    def count_unsaved() -> int:
        return int(service.database.sql(f"SELECT count(*) FROM mandoline_state WHERE length(state) = {unchanged_bytes}"))

    service.database.sql(SLOW_ROWS)
    with service.database.saves_blocked(), ThreadPoolExecutor(len(keys)) as pool:
        for response in pool.map(history.try_append, keys):
            assert_store_error(response, 502)
    history.until_appended("quiet", "quiet", "quiet")
    assert count_unsaved() > len(keys) // 4

    service.database.sql("DROP TRIGGER nap ON mandoline_state")
    service.until("all changes are saved", lambda: count_unsaved() == 0)
    service.until_store_works()


def large_states(service: Service, history: History) -> None:
    """Together, these states are beyond the gate's budget. The gate has a cap on its memory."""
    service.start_gate("a")
    resource.prlimit(service.processes["a"].pid, resource.RLIMIT_DATA, (512 * MIB, 512 * MIB))
    keys = [f"large{number}" for number in range(6)]
    history.append("quiet", *keys)

    with ThreadPoolExecutor(len(keys)) as pool:
        with service.database.saves_blocked():
            for response in pool.map(lambda key: history.try_append(key, padding=9 * MIB), keys):
                assert_store_error(response, 502)
            assert history.try_read("quiet").status == 200
        history.until_appended("quiet", *keys)

        service.crash_and_restart()
        list(pool.map(history.until_read, keys))
    assert all(len(service.saved_state(key)) > 9 * MIB for key in keys)

    service.until("the alarm", lambda: "--by size" in service.alarms().get("state_near_limit", ""))
    largest = service.mandoline("hot", JOB, "--by", "size", "--most", str(len(keys)))["hot"]
    assert sorted(row["key"] for row in largest if row["bytes"] > 9 * MIB) == keys, largest
    for key in keys:
        assert history.try_append(key, padding=1).status == 200
    service.until("the alarm ends", lambda: "state_near_limit" not in service.alarms())


def held_time(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append("quick", "slow")
    with ThreadPoolExecutor(1) as pool:
        with service.database.saves_blocked():
            written = pool.submit(history.append, "slow")
            service.until("the save waits", service.database.has_blocked_save)
            time.sleep(2)
        written.result()

    def is_listed_first() -> bool:
        rows = service.mandoline("hot", JOB, "--by", "held-time")["hot"]
        return bool(rows) and rows[0]["key"] == "slow" and rows[0]["held_seconds"] >= 2

    service.until("the key with the longest wait", is_listed_first)


CASES = [too_many_writers, after_the_overload, large_states, held_time]
