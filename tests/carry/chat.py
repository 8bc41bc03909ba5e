"""The chat of examples/chat, with long answers under way while its gates reload."""

import json
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, IncompleteRead
from threading import Event

from harness import REPOSITORY
from service import Service

CHAT = [sys.executable, "-m", "uvicorn", "server:app", "--app-dir", str(REPOSITORY / "examples/chat")]
SESSIONS = 24
# The parrot says ten words a second.
LONG_ANSWER_WORDS = 300
PAUSE_SECONDS = 0.5


def reload_chat(service: Service, gates: int, times: int) -> Counter[str]:
    """Returns how the turns have ended, and how many are lost."""
    service.env["PYTHONPATH"] = str(REPOSITORY / "bindings/keys/python")
    names = [f"chat-{number}" for number in range(gates)]
    for name in names:
        service.start_gate(name, [*CHAT, "--port", "{port}", "--no-access-log"])
    with talking(service.port, SESSIONS) as verdicts:
        for _ in range(times):
            assert service.reload(*names) == [0] * gates, service.log("reload")
    return verdicts


@contextmanager
def talking(port: int, sessions: int) -> Iterator[Counter[str]]:
    """Every other session has answers of 30 s. After the block, the counter says how the turns have ended."""
    stop, verdicts = Event(), Counter[str]()
    with ThreadPoolExecutor(sessions) as pool:
        running = [pool.submit(talk, port, number, stop) for number in range(sessions)]
        try:
            yield verdicts
        finally:
            stop.set()
        for session in running:
            verdicts += session.result()


def talk(port: int, number: int, stop: Event) -> Counter[str]:
    path = "/sessions/" + json.loads(call(port, "POST", "/sessions")[1])["id"]
    verdicts = Counter[str]()
    answered = []
    while not stop.is_set():
        question = f"turn-{verdicts.total()}" + " word" * (LONG_ANSWER_WORDS if number % 2 else 0)
        status, events = call(port, "POST", path, question)
        verdict = "failed" if status != 200 else "whole" if events.endswith("data: [DONE]\n\n") else "cut"
        verdicts[verdict] += 1
        if verdict == "whole":
            answered.append(question)
        # A long answer is followed at once, just as its key passes.
        time.sleep(0 if number % 2 else PAUSE_SECONDS)
    kept = {turn["question"] for turn in json.loads(call(port, "GET", path)[1]).get("turns", [])}
    verdicts["lost"] = len(set(answered) - kept)
    return verdicts


def call(port: int, method: str, path: str, body: str = "") -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        try:
            return response.status, response.read().decode()
        except IncompleteRead:
            return response.status, ""
