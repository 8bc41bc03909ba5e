"""Output waits for its save."""

from collections.abc import Callable
from contextlib import closing
from functools import partial

from clients import Stream, WebSocket
from history import History, assert_store_error
from service import Service, gunicorn


def held_response(service: Service, history: History) -> None:
    service.start_gate("a")
    history.append("ann")

    def emit(output: str, new: str) -> None:
        control = partial(service.control, "a", "emit", key="ann", id=new, output=output)
        service.until("the server has the request", control)

    request = partial(Stream, service.port, "POST", "/ann/held", "content-length: 0", "connection: close")
    with closing(request()) as stream:
        for output, last_bytes in [("head", "\r\n\r\n"), ("chunk", "\r\n{id}\r\n"), ("end", "0\r\n\r\n")]:
            check_held(history, stream, partial(emit, output), last_bytes)

    # A response whose last change cannot be saved must not seem complete.
    with closing(request()) as stream:
        emit("head", history.new_id("ann"))
        stream.read_head(200)
        with service.database.saves_blocked():
            emit("end", history.new_id("ann"))
            assert not stream.read_through("0\r\n\r\n")
    history.check()


def held_message(service: Service, history: History) -> None:
    service.start_gate("a")
    with closing(WebSocket(service.port, "ann")) as socket:
        for _ in range(2):
            check_held(history, socket, socket.send, "{id}")
        history.check_after_crash()


def check_held(history: History, stream: Stream, append: Callable[[str], None], last_bytes: str) -> None:
    """`append` makes the server append an id to the key `ann`, and then send output that ends with `last_bytes`."""
    database, new = history.service.database, history.new_id("ann")
    with database.saves_blocked():
        append(new)
        history.service.until("the save waits for the lock", database.has_blocked_save)
        assert new not in history.saved("ann")
        assert not stream.has_output(), f"{last_bytes!r} has passed before its save"
    assert stream.read_through(last_bytes.format(id=new))
    assert new in history.saved("ann")
    history.seen["ann"].append(new)


def synchronous_worker(service: Service, history: History) -> None:
    """The worker can answer the gate's GET only after it has written its whole response."""
    service.start_gate("a", server=gunicorn())
    response = history.try_append("ann", reply=20_000_000)
    assert (response.status, len(response.text)) == (200, 20_000_000), response.text[:300]

    response = history.try_append("ann", reply=50_000_000)
    if response.status == 200:
        assert len(response.text) == 50_000_000
    else:
        assert_store_error(response, 502)
        assert "thread" in response.text and "thread" in service.log("a"), response

    history.until_appended("ann", "bob")
    # gunicorn would replace a worker that stayed blocked for 30 s.
    assert service.log("a").count("Booting worker") == 1
    history.check()


CASES = [held_response, held_message, synchronous_worker]
