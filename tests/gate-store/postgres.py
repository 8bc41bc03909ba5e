"""A PostgreSQL server with a folder of its own. It refuses to run as root, so it runs as `nobody`."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import Cluster

NOBODY = 65_534
PASSWORD = "Xq7-database-secret"
# Tasks need the password, and the test's own statements use the Unix socket.
ACCESS = "local all all trust\nhost all all all password\n"


class Postgres:
    """The server has its log among those of the cluster, and ends with the cluster."""

    def __init__(self, cluster: Cluster, *settings: str) -> None:
        self.cluster, self.port, self.settings = cluster, cluster.free_port(), settings
        self.url = f"postgres://tester:{PASSWORD}@127.0.0.1:{self.port}/postgres"
        self.folder = Path(cluster.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="postgres-")))
        self.data = self.folder / "data"
        os.chown(self.folder, NOBODY, NOBODY)
        copy(template(), self.data)
        self.start()
        cluster.cleanup.callback(self.crash)
        self.sql(f"ALTER ROLE tester PASSWORD '{PASSWORD}'")

    def start(self) -> None:
        command = [program("postgres"), "-D", str(self.data), "-p", str(self.port), "-k", str(self.folder)]
        with (self.cluster.folder / "postgres.log").open("ab") as log:
            self.server = subprocess.Popen(
                [*command, *(f"--{setting}" for setting in self.settings)],
                cwd=self.folder,
                user=NOBODY,
                group=NOBODY,
                stdout=log,
                stderr=log,
            )
        is_ready = [program("pg_isready"), "-q", *self.address()]
        self.cluster.until("the database answers", lambda: subprocess.call(is_ready) == 0)

    def crash(self) -> None:
        """Stops the server and its children without a checkpoint."""
        self.server.send_signal(signal.SIGQUIT)
        self.server.wait()

    def back_up(self) -> None:
        """Keeps a copy for `fail_over`, like a replica that gets no further changes."""
        self.crash()
        copy(self.data, self.folder / "replica")
        self.start()

    def fail_over(self) -> None:
        self.crash()
        shutil.rmtree(self.data)
        (self.folder / "replica").rename(self.data)
        self.start()

    def sql(self, statements: str) -> str:
        """Returns the rows without a heading."""
        return subprocess.run(self.psql(), input=statements, stdout=subprocess.PIPE, text=True, check=True).stdout[:-1]

    def is_packed(self, key: str) -> bool:
        return bool(self.sql(f"SELECT 1 FROM mandoline_state WHERE key = {literal(key)} AND base IS NOT NULL"))

    def state(self, key: str) -> str:
        """Returns a state that is not packed."""
        return self.sql(f"SELECT convert_from(state, 'UTF8') FROM mandoline_state WHERE key = {literal(key)}")

    def write_state(self, key: str, state: str) -> None:
        changed = f"UPDATE mandoline_state SET state = {literal(state)} WHERE key = {literal(key)} RETURNING 1"
        assert self.sql(changed) == "1", f"{key} has no row"

    @contextmanager
    def saves_blocked(self) -> Iterator[None]:
        """Holds a lock that blocks claims and saves, but no reads."""
        with subprocess.Popen(self.psql(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as session:
            assert session.stdin and session.stdout
            print("BEGIN; LOCK mandoline_state IN EXCLUSIVE MODE; SELECT 'locked';", file=session.stdin, flush=True)
            assert session.stdout.readline() == "locked\n"
            yield

    def has_blocked_save(self) -> bool:
        waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%_save(%'"
        return bool(self.sql(waiting))

    def psql(self) -> list[str]:
        return [program("psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", *self.address()]

    def address(self) -> list[str]:
        return ["-h", str(self.folder), "-p", str(self.port), "-U", "tester", "-d", "postgres"]


def create_template() -> None:
    """`initdb` takes a second of CPU time, so all servers begin with a copy of one result."""
    template().parent.chmod(0o711)
    template().mkdir()
    os.chown(template(), NOBODY, NOBODY)
    command = [program("initdb"), "--no-sync", "--no-locale", "--auth=trust", "-E", "UTF8", "-U", "tester", "."]
    subprocess.run(command, cwd=template(), user=NOBODY, group=NOBODY, stdout=subprocess.DEVNULL, check=True)
    (template() / "pg_hba.conf").write_text(ACCESS)


def template() -> Path:
    return Path(tempfile.gettempdir()) / "postgres"


def program(name: str) -> str:
    return str(Path(os.environ["MANDOLINE_POSTGRES"]) / name)


def copy(source: Path, target: Path) -> None:
    subprocess.run(["cp", "-a", source, target], check=True)


def literal(text: str) -> str:
    return f"'\\x{text.encode().hex()}'"
