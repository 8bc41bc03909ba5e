"""A running example, as its user sees it: the output of `examples/your-proxy/run`, the proxy, and the command line."""

import ctypes
import os
import re
import signal
import subprocess
import threading
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple, Self

from harness import REPOSITORY, Waiter, clean_environment, run_json

RUN = REPOSITORY / "examples/your-proxy/run"
# Only a failure waits this long, in seconds.
DEADLINE = 120
until = Waiter(DEADLINE).until

xxh3 = ctypes.CDLL("libxxhash.so.0").XXH3_64bits
xxh3.argtypes, xxh3.restype = [ctypes.c_char_p, ctypes.c_size_t], ctypes.c_uint64


def slice_key(key: bytes) -> int:
    return int(xxh3(key, len(key)))


class Answer(NamedTuple):
    """The status is 0 if the connection broke. The text of a 200 is the name of a server."""

    status: int
    text: str


class Client:
    """A connection to the proxy."""

    def __init__(self, port: int) -> None:
        self.connection = HTTPConnection("127.0.0.1", port, timeout=DEADLINE)

    def ask(
        self,
        key: bytes | None,
        headers: dict[str, str] | None = None,
        path: str = "/",
        body: bytes | None = None,
        method: str | None = None,
    ) -> Answer:
        sent: dict[str, str | bytes] = {**(headers or {})}
        if key is not None:
            sent["x-user"] = key
        try:
            self.connection.request(method or ("POST" if body else "GET"), path, body, sent)
            response = self.connection.getresponse()
            return Answer(response.status, response.read().decode(errors="replace").strip())
        except (OSError, HTTPException) as error:
            self.connection.close()
            return Answer(0, repr(error))


class Load:
    """Sends up to 200 requests a second in the background, and keeps the answers."""

    def __init__(self, port: int, request: Callable[[Client, int], Answer]) -> None:
        self.answers: list[Answer] = []
        self.done = threading.Event()
        self.thread = threading.Thread(target=self.send, args=[Client(port), request])

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.done.set()
        self.thread.join()

    def send(self, client: Client, request: Callable[[Client, int], Answer]) -> None:
        while not self.done.wait(0.005):
            self.answers.append(request(client, len(self.answers)))

    def next(self, count: int) -> list[Answer]:
        """Returns the next answers."""
        first = len(self.answers)
        until(f"{count} more requests are answered", lambda: len(self.answers) >= first + count)
        return self.answers[first : first + count]

    def failures(self) -> Counter[Answer]:
        return Counter(answer for answer in self.answers if answer.status != 200)


@dataclass
class Owners:
    """The expected owners: slices in order, each with its first slice key and its tasks."""

    firsts: list[int]
    tasks: list[set[str]]

    def of(self, key: bytes) -> set[str]:
        return self.tasks[bisect_right(self.firsts, slice_key(key)) - 1]


class Example:
    def __init__(self, name: str, program: str, output: str) -> None:
        self.name, self.program = name, program
        rows = re.findall(r"^  (\S+) +127\.0\.0\.1:(\d+)  pid (\d+)$", output, re.MULTILINE)
        self.ports = {process: int(port) for process, port, _ in rows}
        self.pids = {process: int(pid) for process, _, pid in rows}
        self.folder = Path(re.findall(r"logs are in (.+)", output)[0])
        self.curl: str = re.findall(r"curl .+", output)[0]
        self.env = clean_environment() | dict(re.findall(r"(MANDOLINE_\w+)=(\S+)", output))
        self.token = Path(self.env["MANDOLINE_TOKEN_FILE"]).read_text()

    def client(self) -> Client:
        return Client(self.ports["proxy"])

    def load(self, request: Callable[[Client, int], Answer] = lambda client, n: client.ask(b"user-%d" % n)) -> Load:
        return Load(self.ports["proxy"], request)

    def mandoline(self, *arguments: str) -> Any:
        return run_json([self.program, *arguments, "--timeout", f"{DEADLINE}s"], self.env, DEADLINE)

    def owners(self) -> Owners:
        slices = self.mandoline("assignment", "show", "web")["slices"]
        return Owners(
            [int(one["slice"][:16], 16) for one in slices],
            [{replica["task"] for replica in one["replicas"]} for one in slices],
        )

    def wait_for_route(self, key: bytes, task: str) -> None:
        """Waits until the proxy sends a key to a task. New connections reach all of its workers."""
        until(f"{key!r} reaches {task}", lambda: all(self.client().ask(key) == (200, task) for _ in range(30)))

    def has_ended(self, process: str) -> bool:
        return not Path(f"/proc/{self.pids[process]}").exists()

    def end(self, process: str, number: signal.Signals) -> None:
        os.kill(self.pids[process], number)
        until(f"{process} has ended", lambda: self.has_ended(process))

    def log(self) -> str:
        return (self.folder / "proxy.log").read_text(errors="replace")


@contextmanager
def running(name: str, program: str) -> Iterator[Example]:
    """Starts an example by the user's command. Ends it by Ctrl-C, and checks that nothing stays behind."""
    with subprocess.Popen(
        [RUN, name], env=os.environ | {"MANDOLINE": program}, stdout=subprocess.PIPE, text=True
    ) as run:
        try:
            assert run.stdout
            output = ""
            while "Ctrl-C" not in output:
                line = run.stdout.readline()
                assert line, "the example did not start"
                output += line
            example = Example(name, program, output)
            try:
                yield example
            except AssertionError as error:
                error.add_note(f"the end of the proxy's log:\n{example.log()[-3000:]}")
                raise
        finally:
            run.send_signal(signal.SIGINT)
    assert run.returncode == 0, f"Ctrl-C ended the example with {run.returncode}"
    assert not example.folder.exists(), "the example left its folder"
    for process, port in example.ports.items():
        assert example.has_ended(process), f"{process} still runs"
        assert "ConnectionRefused" in Client(port).ask(None).text, f"the port of {process} is still open"
