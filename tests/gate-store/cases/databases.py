"""The job's database is copied, loses its tables, or may sleep."""

import subprocess

from history import History
from postgres import Postgres, program
from service import JOB, Service

OF_TASKS = "FROM pg_stat_activity WHERE application_name = 'mandoline'"


def dumped_database(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append("ann")
    copy = Postgres(service, "fsync=off")
    # Both servers come from one template, and so have one system identifier.
    copy.sql("CREATE DATABASE copy")
    url = copy.url.removesuffix("postgres") + "copy"
    dump = subprocess.check_output([program("pg_dump"), *service.database.address()], text=True)
    copy.sql(f"\\connect copy\n{dump}")

    until_recorded(service, url)
    refused = service.run(*service.gate_command("refused"), url=url)
    assert refused.returncode == 2 and "--take-over" in refused.stderr, refused
    assert service.tasks().keys() == {"a"}

    # A move on purpose.
    service.stop_gate("a")
    assert "uses this database" in service.run("store", "bind", JOB, "--take-over", url=url).stdout
    assert service.run(*service.gate_command("refused")).returncode == 2
    service.start_gate("b", url=url)
    history.until_read("ann")


def until_recorded(service: Service, wrong_url: str) -> None:
    def is_refused() -> bool:
        return "a copy or another one" in service.run("store", "bind", JOB, url=wrong_url).stderr

    service.until("the job has recorded its database", is_refused)


def dropped_tables(service: Service, history: History) -> None:
    service.start_gates("a", "b")
    keys = [f"key{number}" for number in range(8)]
    history.append(*keys)
    service.database.sql("CREATE DATABASE other")
    other = service.database.url.removesuffix("postgres") + "other"
    until_recorded(service, other)
    assert "start empty" in service.run("store", "bind", JOB, "--take-over", url=other).stderr

    service.database.sql("DROP TABLE mandoline_store, mandoline_jobs, mandoline_state")
    refused = service.run("store", "bind", JOB)
    assert refused.returncode == 2 and "--take-over" in refused.stderr, refused
    service.bind("--take-over")
    service.until("the keys are saved again", lambda: all(map(history.saved, keys)))
    history.check_after_crash()


def sleeping_tasks(service: Service, history: History) -> None:
    service.start_gate("a", "--idle-after 1s")
    history.append("ann", "bob")
    service.until("the last connection closes", lambda: not service.database.sql(f"SELECT 1 {OF_TASKS}"))

    # The owner has no key in memory, and still carries a deletion out.
    service.mandoline("store", "delete", JOB, "ann")
    history.forget("ann")
    history.check()


CASES = [sleeping_tasks, dumped_database, dropped_tables]
