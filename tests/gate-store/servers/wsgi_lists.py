"""The lists of lists.mjs for gunicorn, without rooms. `POST /KEY?id=ID&reply=BYTES` has a response of that size."""

import json
from dataclasses import dataclass, field
from threading import Lock
from urllib.parse import parse_qsl, unquote
from wsgiref.types import StartResponse, WSGIEnvironment


@dataclass
class Entry:
    mark: str = ""
    ids: list[str] = field(default_factory=list)


entries: dict[str, Entry] = {}
lock = Lock()


def application(request: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    query = dict(parse_qsl(request["QUERY_STRING"]))
    sent = request["wsgi.input"].read()
    with lock:
        if request["PATH_INFO"] != "/_keys":
            mark, body = serve(request, query)
            status = "200 OK"
        elif request.get("HTTP_MANDOLINE_HOOK") == "1":
            mark, body = hook(request, query.get("key", ""), sent)
            status = "200 OK" if body else "204 No Content"
        else:
            status, mark, body = "403 Forbidden", "", b""
    start_response(status, [("content-length", str(len(body))), *([("mandoline-mark", mark)] if mark else [])])
    return [body]


def serve(request: WSGIEnvironment, query: dict[str, str]) -> tuple[str, bytes]:
    """Returns the mark and the body of the response."""
    entry = entries.setdefault(unquote(request["HTTP_MANDOLINE_GATE_KEY"]), Entry())
    mark = entry.mark or "none"
    if request["REQUEST_METHOD"] == "GET":
        return mark, json.dumps(entry.ids).encode()
    entry.ids.append(query["id"])
    return mark, b"x" * int(query.get("reply", 1))


def hook(request: WSGIEnvironment, key: str, sent: bytes) -> tuple[str, bytes]:
    """Returns the mark and the body of the response."""
    if request["REQUEST_METHOD"] == "GET":
        entry = entries.get(key, Entry())
        return entry.mark, json.dumps({"ids": entry.ids}).encode() if entry.ids else b""
    if request["REQUEST_METHOD"] == "PUT":
        entries[key] = Entry(request.get("HTTP_MANDOLINE_MARK", ""), json.loads(sent)["ids"] if sent else [])
        return entries[key].mark, b""
    for forgotten in json.loads(sent)["keys"]:
        entries.pop(forgotten, None)
    return "", b""
