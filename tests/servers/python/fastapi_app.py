"""A FastAPI server that prints the calls of its hook."""

import json

from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

app = FastAPI()


@app.post("/_unload")
def unload(call: dict[str, object]) -> None:
    print(call["reason"], json.dumps(call["keys"]))


@app.get("/{key}")
def echo(key: str) -> PlainTextResponse:
    return PlainTextResponse(key)
