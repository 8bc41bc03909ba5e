"""A counter for each key, behind a gate with `--key path:0 --hook /_keys --store`.

POST /KEY counts, GET /KEY reads, and DELETE /KEY deletes.
"""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock
from urllib.parse import parse_qs, unquote

# The gate sends a mark with each key's state, and accepts only state and responses that come back with that
# mark. Both are in one entry, so a server that loses a count cannot pass a fresh one off as the old one.
counters: dict[str, tuple[int, str]] = {}
lock = Lock()


class Handler(BaseHTTPRequestHandler):
    def answer(self) -> None:
        path, _, query = self.path.partition("?")
        key = parse_qs(query).get("key", [""])[0]
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        # The gate asks for a key's state during its requests, so no thread holds the lock during I/O.
        with lock:
            status, text, mark = self.answer_gate(key, body) if path == "/_keys" else self.answer_caller()
        self.send_response_only(status)
        self.send_header("content-length", str(len(text)))
        if mark:
            self.send_header("mandoline-mark", mark)
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_POST = do_PUT = do_DELETE = answer

    def answer_caller(self) -> tuple[int, str, str]:
        key = unquote(self.headers.get("mandoline-gate-key", ""))
        if not key:
            return 400, "the gate has sent no key\n", ""
        count, mark = counters.get(key, (0, ""))
        count = {"POST": count + 1, "DELETE": 0}.get(self.command, count)
        # Change the state first. The gate holds the response until it has saved the state.
        counters[key] = count, mark
        # Without a mark the gate would let a read pass, so a count that it has not loaded gets a wrong one.
        return 200, f"{count}\n", mark or "none"

    def answer_gate(self, key: str, body: bytes) -> tuple[int, str, str]:
        # Only the gate can send this header.
        if self.headers["mandoline-hook"] != "1":
            return 403, "", ""
        if self.command == "GET":
            count, mark = counters.get(key, (0, ""))
            # A key without state gets 204 here, and has an empty body in a PUT.
            return (200, str(count), mark) if count else (204, "", mark)
        if self.command == "PUT":
            mark = self.headers.get("mandoline-mark", "")
            counters[key] = int(body or 0), mark
            return 204, "", mark
        for leaving in json.loads(body)["keys"]:
            counters.pop(leaving, None)
        return 204, "", ""


# The default queue of five connections overflows when many callers arrive at once.
ThreadingHTTPServer.request_queue_size = 1024
ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
