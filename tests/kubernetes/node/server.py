"""The routes of examples/chat without its packages, which take over a minute to load in an emulator."""

import json
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote

FORMAT = int(os.environ["FORMAT"])
WORDS_PER_SECOND = 10
# Each key has the mark of its PUT, and a session that is empty until its creation.
entries: dict[str, tuple[str, dict[str, Any]]] = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def parse_request(self) -> bool:
        if not super().parse_request():
            return False
        is_hook = self.command == "PUT" or self.path.startswith("/_keys")
        if is_hook and self.headers["mandoline-hook"] != "1":
            self.send_error(403)
            return False
        # http.server would take an unread body for the next request, which could have the marker.
        if "transfer-encoding" in self.headers:
            self.send_error(411)
            return False
        self.body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        self.key = unquote(self.headers.get("mandoline-gate-key") or self.path.removeprefix("/_keys?key="))
        self.mark, self.session = entries.get(self.key, ("", {}))
        return True

    def do_GET(self) -> None:
        if self.session:
            self.answer(200, self.session)
        else:
            self.answer(204 if self.path.startswith("/_keys") else 404)

    def do_PUT(self) -> None:
        session = json.loads(self.body or "{}")
        if session and session["format"] != FORMAT:
            self.answer(422)
            return
        self.mark = self.headers["mandoline-mark"]
        entries[self.key] = self.mark, session
        self.answer(204)

    def do_POST(self) -> None:
        if self.path == "/_keys":
            for key in json.loads(self.body)["keys"]:
                entries.pop(key, None)
            self.answer(204)
        elif self.path == "/sessions":
            self.session.update(format=FORMAT, turns=[])
            self.answer(201, {"id": self.key})
        elif self.session:
            self.stream(self.body)
        else:
            self.answer(404)

    def stream(self, question: str) -> None:
        self.begin_response(200)
        self.send_header("content-type", "text/event-stream")
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()
        for word in question.split()[::WORDS_PER_SECOND]:
            time.sleep(1)
            self.send_chunk(f"data: {word}\n\n")
        self.session["turns"].append({"question": question})
        self.send_chunk("data: [DONE]\n\n")
        self.send_chunk("")

    def send_chunk(self, text: str) -> None:
        self.wfile.write(f"{len(text):x}\r\n{text}\r\n".encode())

    def begin_response(self, status: int) -> None:
        self.send_response_only(status)
        if self.mark:
            self.send_header("mandoline-mark", self.mark)

    def answer(self, status: int, content: Any = None) -> None:
        body = b"" if status == 204 else json.dumps(content or {}).encode()
        self.begin_response(status)
        if body:
            self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


# With the default of 5, the kernel would drop connections of a gate that moves several slices.
ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
