"""A FastAPI server that prints the calls of its hook."""

import json

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import PlainTextResponse

app = FastAPI()


@app.post("/_unload")
def unload(call: dict[str, object], request: Request) -> None:
    if request.headers.get("mandoline-hook") != "1":
        raise HTTPException(403)
    print(call["reason"], json.dumps(call["keys"]))


@app.get("/{key}")
def echo(key: str) -> PlainTextResponse:
    return PlainTextResponse(key)
