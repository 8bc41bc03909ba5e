"""A wrong set-up is refused with its cause, and never makes a key look empty."""

import subprocess
from contextlib import closing

from history import History, assert_store_error
from postgres import PASSWORD
from service import JOB, Service, lists_server


def wrong_database(service: Service, history: History) -> None:
    database = service.database
    check_refused(service, "MANDOLINE_STORE is not set", "")
    check_refused(service, "check the user and the password", database.url.replace(PASSWORD, f"{PASSWORD}x"))
    check_refused(service, "URL", database.url.replace("postgres://", "mysql://"))

    database.sql("UPDATE mandoline_store SET format = format + 1")
    check_refused(service, "newer versions", database.url)

    database.crash()
    check_refused(service, "Connection refused", database.url)

    (database.data / "standby.signal").touch()
    database.start()
    check_refused(service, "does not allow writes", database.url)


def sqlite_on_a_network(service: Service, history: History) -> None:
    # This address is reserved for examples, and the network is the suite's own.
    subprocess.run(["ip", "address", "add", "192.0.2.1/32", "dev", "lo"], check=True)
    url = f"sqlite:{service.folder}/store.sqlite"
    assert service.run("store", "bind", JOB, url=url).returncode == 0
    check_refused(service, "loopback", url, "--store --insecure --gate 192.0.2.1:9001")


def check_refused(service: Service, cause: str, url: str, options: str = "--store") -> None:
    ended = service.run(*service.gate_command("refused", options), url=url)
    assert ended.returncode == 2 and cause in ended.stderr, ended
    assert PASSWORD not in ended.stdout + ended.stderr, ended
    assert not service.tasks()


def other_cluster(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append("ann")

    # The later cluster has higher tokens, so its claim would lock the first cluster out.
    with closing(Service(service.program)) as other:
        other.open(service.database)
        other.start_gate("a")
        assert_store_error(History(other).try_read("ann"), 503)
        other.until_store_fails("another cluster")
        for command in [["bind", JOB], ["delete", JOB, "ann"]]:
            refused = other.run("store", *command)
            assert refused.returncode != 0 and "another cluster" in refused.stderr, refused

    history.append("ann")
    history.check()


def wrong_handlers(service: Service, history: History) -> None:
    for option, cause in [("unmarked", "mandoline-mark"), ("open", "mandoline-hook")]:
        ended = service.run(*service.gate_command(option, server=lists_server(option, option)))
        assert ended.returncode == 2 and cause in ended.stderr, ended
    service.start_gate("a")
    history.append("ann", "bob", "cyd")
    assert service.tasks().keys() == {"a"}
    history.check()


CASES = [wrong_database, sqlite_on_a_network, other_cluster, wrong_handlers]
