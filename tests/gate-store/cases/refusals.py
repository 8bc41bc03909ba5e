"""A wrong set-up is refused with its cause, and never makes a key look empty."""

import subprocess
from contextlib import closing
from urllib.request import urlopen

from harness import REPOSITORY
from history import History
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
    check_refused(service, "loopback", url, "--insecure --gate 192.0.2.1:9001")
    check_refused(service, "it would admit anyone", url, "--gate 192.0.2.1:9001")


def other_roles(service: Service, history: History) -> None:
    """`bind` names each role that can use the tables of an earlier version, and its statement closes them."""
    assert "REVOKE" not in service.run("store", "bind", JOB).stdout
    service.database.sql("CREATE ROLE anon; GRANT SELECT ON mandoline_state, mandoline_jobs TO anon")
    statement = service.run("store", "bind", JOB).stdout.splitlines()[-1].strip()
    assert statement == "REVOKE ALL ON mandoline_jobs, mandoline_state FROM anon;", statement
    service.database.sql(statement)
    assert "REVOKE" not in service.run("store", "bind", JOB).stdout


def check_refused(service: Service, cause: str, url: str, options: str = "") -> None:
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
        check_refused(other, "another cluster", service.database.url)

        # A job that may have had a store leaves the binding to an operator.
        other.mandoline("store", "remove", JOB)
        check_refused(other, "another cluster", service.database.url)
        for command in [["bind", JOB], ["delete", JOB, "ann"]]:
            refused = other.run("store", *command)
            assert refused.returncode != 0 and "another cluster" in refused.stderr, refused

    history.append("ann")
    history.check()


def dev_on_postgres(service: Service, history: History) -> None:
    """`dev` calls its job app. It takes over from a `dev` that has ended, and from nobody else."""
    port = service.free_port()
    # The process list shows this URL, and another case looks for the usual password there.
    service.database.sql("CREATE ROLE laptop SUPERUSER LOGIN PASSWORD 'open-secret'")
    url = "postgres://laptop:open-secret@" + service.database.url.partition("@")[2]
    options = f"dev --port-base 0 --tasks 1 --key path:0 --hook /_keys --store={url}".split()
    server = ["--", "node", str(REPOSITORY / "examples/counter/counter.mjs")]

    def count_and_kill(name: str) -> bytes:
        service.start(name, *options, f"--listen=127.0.0.1:{port}", *server)
        service.until("dev is ready", lambda: "Press Ctrl-C" in service.log(name))
        assert "open-secret" not in service.log(name)
        with urlopen(f"http://127.0.0.1:{port}/ann", b"") as response:
            count: bytes = response.read()
        check_dev_is_refused()
        dev = service.processes.pop(name)
        dev.kill()
        dev.wait()
        return count

    def check_dev_is_refused(*more: str) -> None:
        refused = service.run(*options, f"--listen=127.0.0.1:{service.free_port()}", *more, *server)
        assert refused.returncode == 2 and "bound to another cluster" in refused.stderr, refused

    assert [count_and_kill(name) for name in ["first", "second"]] == [b"1\n", b"2\n"]
    spec = service.folder / "real.yaml"
    spec.write_text(f"{{name: {JOB}, consistency: exclusive}}")
    check_dev_is_refused(f"--spec={spec}")


def wrong_handlers(service: Service, history: History) -> None:
    for option, cause in [("unmarked", "mandoline-mark"), ("open", "mandoline-hook"), ("open-get", "accepts GET")]:
        ended = service.run(*service.gate_command(option, server=lists_server(option, option)))
        assert ended.returncode == 2 and cause in ended.stderr, ended
    service.start_gate("a")
    history.append("ann", "bob", "cyd")
    assert service.tasks().keys() == {"a"}
    history.check()


CASES = [wrong_database, sqlite_on_a_network, other_roles, other_cluster, dev_on_postgres, wrong_handlers]
