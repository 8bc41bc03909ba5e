"""Each write proves by its mark that it has changed the copy which the gate saves."""

import os
import signal

from clients import ask
from history import History
from service import Service, gunicorn, lists_server

KEYS = ["ann", "bob", "cyd", "dan"]


def graceful_reload(service: Service, history: History) -> None:
    pid_file = service.folder / "gunicorn.pid"
    # Without keep-alive, a write and the GET that follows it can reach different workers.
    service.start_gate("a", server=gunicorn("--threads", "4", "--keep-alive", "0", "--pid", str(pid_file)))
    master = int(pid_file.read_text())

    with history.busy(*KEYS):
        history.until_progress(*KEYS)
        os.kill(master, signal.SIGHUP)
        service.until("the new worker", lambda: history.failures)
        history.until_progress(*KEYS)

        # After SIGHUP, two workers overlap only for a moment. These signals make that last.
        os.kill(master, signal.SIGTTIN)
        goal = len(history.failures) + 30
        service.until("writes to both workers", lambda: len(history.failures) >= goal)
        os.kill(master, signal.SIGTTOU)
        service.until("the end of the older worker", lambda: service.log("a").count("Worker exiting") == 2)
    history.check()
    assert "work_lost" not in service.alarms()


def other_spelling(service: Service, history: History) -> None:
    service.start_gate("a", server=lists_server("a", "lowercase"))
    for method in ["POST", "GET"]:
        response = ask(service.port, method, "/Ann?id=unsaved")
        assert response.status == 502 and "mandoline-mark" in response.text, response
    history.append("ann", "bob")
    history.check()


def misplaced_mark(service: Service, history: History) -> None:
    service.start_gate("a")
    for place in ["trailer", "interim"]:
        history.append("ann")
        response = ask(service.port, "POST", f"/ann/{place}")
        assert response.status == 502 and "lacks the header mandoline-mark" in response.text, response
    history.append("ann")
    history.check()


def django_middleware(service: Service, history: History) -> None:
    """Django's 304 has no mark."""
    options = "--threads", "4", "--access-logfile", "-"
    service.start_gate("a", server=gunicorn(*options, application="django_lists"))
    for _ in range(3):
        history.append("ann")
        assert [history.try_read("ann").status for _ in range(2)] == [200, 200]
    service.until("a 304 of the hook", lambda: '/_keys?key=ann HTTP/1.1" 304' in service.log("a"))

    new = history.new_id("ann")
    assert ask(service.port, "POST", f"/ann/form?id={new}").status == 302
    history.seen["ann"].append(new)
    assert service.metric("a", "agent_keys_reloaded_total") == 0
    history.check()


CASES = [graceful_reload, django_middleware, other_spelling, misplaced_mark]
