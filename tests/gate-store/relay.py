"""A path to the database that a test can cut for one task."""

import socket
from contextlib import suppress
from threading import Event, Thread

from service import Service


class Relay:
    """While it is cut, it accepts connections and passes no byte, like a network that drops packets."""

    def __init__(self, service: Service) -> None:
        self.target = service.database.port
        self.listener = service.cleanup.enter_context(socket.create_server(("127.0.0.1", service.free_port())))
        self.url = service.database.url.replace(f":{self.target}/", f":{self.listener.getsockname()[1]}/")
        self.is_open = Event()
        self.is_open.set()
        Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                task = self.listener.accept()[0]
                database = socket.create_connection(("127.0.0.1", self.target))
                for ends in [(task, database), (database, task)]:
                    Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source: socket.socket, sink: socket.socket) -> None:
        """The bytes of a cut arrive after it, so statements that were given up land late."""
        with suppress(OSError):
            while chunk := source.recv(1 << 16):
                self.is_open.wait()
                sink.sendall(chunk)
            sink.shutdown(socket.SHUT_WR)
