"""The notes on Flask, without any code for errors."""

import socket

from flask import Flask, redirect, request
from flask.typing import ResponseReturnValue
from mandoline_keys import Request
from notes import FORGED, Notes


def hold(port: str) -> None:
    with socket.create_connection(("127.0.0.1", int(port))) as connection:
        connection.recv(1)


def alarm(note: str, request: Request) -> None:
    for port in note.split()[3:]:
        hold(port)
    notes.ring(note, request)


notes = Notes(alarm)
flask = Flask(__name__)
app = notes.keys.wsgi_middleware(flask)


@flask.route("/<path:path>", methods=["POST", "PATCH"])
def act(path: str) -> ResponseReturnValue:
    if path == "redirect":
        return redirect("/get")
    if path == "relay":
        return "whole", FORGED
    if path == "stream":
        return iter(["first ", "last"]), FORGED
    if port := request.headers.get("hold"):
        hold(port)
    return notes.act(request, path.split("/")[0], request.get_data())
