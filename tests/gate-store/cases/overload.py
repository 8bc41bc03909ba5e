"""The database gets more work than it can do."""

from concurrent.futures import ThreadPoolExecutor

from history import History, assert_store_error
from service import Service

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


def large_states(service: Service, history: History) -> None:
    """Together, these states are beyond the gate's budget."""
    service.start_gate("a")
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
    sizes = "SELECT count(*) FROM mandoline_state WHERE octet_length(state) > 9 << 20"
    assert service.database.sql(sizes) == str(len(keys))


CASES = [too_many_writers, large_states]
