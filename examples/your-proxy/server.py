"""A server that knows nothing of Mandoline: `server.py NAME PORT`.

It answers with its name. At /headers it also shows the head of the request.
"""

import asyncio
import re
import sys
from contextlib import closing, suppress


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            if length := re.search(rb"(?im)^content-length: *(\d+)", head):
                await reader.readexactly(int(length[1]))
            method, path, _ = head.split(b" ", 2)
            body = sys.argv[1].encode() + b"\n" + (head if path == b"/headers" else b"")
            answer = b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: %d\r\n\r\n" % len(body)
            writer.write(answer if method == b"HEAD" else answer + body)


async def main() -> None:
    server = await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[2]))
    await server.serve_forever()


asyncio.run(main())
