"""The part of HTTP/1.1 that the engines and the client need."""

import asyncio

HOST = "127.0.0.1"
LAST_CHUNK = b"0\r\n\r\n"
# All connections read into this buffer. By default, asyncio allocates 256 KiB for each read.
READ_BUFFER = memoryview(bytearray(256 * 1024))


class MessageReader(asyncio.BufferedProtocol):
    """Parses requests or responses as they arrive. A message without a length or chunks has no body."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.buffer = bytearray()
        self.in_body = False
        # None if the body comes in chunks.
        self.missing_bytes: int | None = None

    def on_head(self, start_line: list[str]) -> None:
        raise NotImplementedError

    def on_body(self, data: bytes) -> None:
        raise NotImplementedError

    def on_end(self) -> None:
        raise NotImplementedError

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def get_buffer(self, sizehint: int) -> memoryview:
        return READ_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        self.buffer += READ_BUFFER[:nbytes]
        while self.in_body or self.read_head():
            if not (self.read_chunks() if self.missing_bytes is None else self.read_sized(self.missing_bytes)):
                return
            self.in_body = False
            self.on_end()

    def read_head(self) -> bool:
        end = self.buffer.find(b"\r\n\r\n")
        if end < 0:
            return False
        start_line, *lines = self.take(end + 4)[:end].decode("latin-1").split("\r\n")
        headers = dict(line.lower().split(":", 1) for line in lines)
        chunked = "chunked" in headers.get("transfer-encoding", "")
        self.missing_bytes = None if chunked else int(headers.get("content-length", 0))
        self.in_body = True
        self.on_head(start_line.split(" "))
        return True

    def read_sized(self, missing_bytes: int) -> bool:
        data = self.take(missing_bytes)
        self.missing_bytes = missing_bytes - len(data)
        self.on_body(data)
        return self.missing_bytes == 0

    def read_chunks(self) -> bool:
        while (end := self.buffer.find(b"\r\n")) >= 0:
            size = int(self.buffer[:end], 16)
            if len(self.buffer) < end + size + 4:
                break
            data = self.take(end + size + 4)[end + 2 : -2]
            if not data:
                return True
            self.on_body(data)
        return False

    def take(self, size: int) -> bytes:
        data = bytes(self.buffer[:size])
        del self.buffer[:size]
        return data


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(data), data)
