"""The server of counter.mjs, in Python."""

import json
import os
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

IS_BAD = Path("bad-release").exists()
# Each key has the mark of its PUT, and a state that is empty until its first write.
entries: dict[str, tuple[str, dict[str, Any]]] = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def parse_request(self) -> bool:
        if not super().parse_request():
            return False
        is_hook = self.command != "POST" or self.path.startswith("/_keys")
        if is_hook and self.headers["mandoline-hook"] != "1":
            self.send_error(403)
            return False
        # http.server would take an unread body for the next request, which could have the marker.
        if "transfer-encoding" in self.headers:
            self.send_error(411)
            return False
        self.body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        return True

    def do_GET(self) -> None:
        mark, state = entries.get(self.queried_key(), ("", {}))
        self.answer(json.dumps(state) if state else "", mark)

    def do_PUT(self) -> None:
        mark = self.headers.get("mandoline-mark", "")
        entries[self.queried_key()] = mark, json.loads(self.body or "{}")
        self.answer("", mark)

    def do_POST(self) -> None:
        if self.path == "/_keys":
            for key in json.loads(self.body)["keys"]:
                entries.pop(key, None)
            self.answer("")
            return
        if IS_BAD:
            self.send_error(500)
            return
        _, key, size = self.path.split("/")
        mark, state = entries.setdefault(key, ("", {}))
        if not state:
            state.update(id=str(uuid.uuid4()), count=0, padding="x" * int(size))
        state["count"] += 1
        self.answer(f"{state['id']} {state['count']}", mark or "none")

    def queried_key(self) -> str:
        return parse_qs(urlsplit(self.path).query).get("key", [""])[0]

    def answer(self, text: str, mark: str = "") -> None:
        self.send_response_only(200 if text else 204)
        if mark:
            self.send_header("mandoline-mark", mark)
        if text:
            self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


class Server(ThreadingHTTPServer):
    # With the default of 5, the kernel would drop connections of a gate that moves several slices.
    request_queue_size = 128


Server((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
