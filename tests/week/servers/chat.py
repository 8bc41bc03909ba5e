"""A chat server that streams its answers. Its sessions are in memory, and the hook stores them."""

import asyncio
import json
import os
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import StreamingResponse
from pydantic import BaseModel

STORE = Path(os.environ["STORE"])
RETRY_SECONDS = 0.2

sessions: dict[str, list[str]] = {}


class HookCall(BaseModel):
    reason: str
    keys: list[str]


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    yield
    # Behind a gate this would hide a call of the hook that never came.
    while "STORE_ON_SIGTERM" in os.environ and sessions:
        try:
            store(next(iter(sessions)))
        except OSError:
            await asyncio.sleep(RETRY_SECONDS)


app = FastAPI(lifespan=lifespan)


@app.post("/_unload")
async def unload(call: HookCall, request: Request) -> None:
    if request.headers.get("mandoline-hook") != "1":
        raise HTTPException(403)
    for key in sessions.keys() & call.keys:
        if call.reason == "lost":
            del sessions[key]
            continue
        try:
            store(key)
        except OSError as error:
            raise HTTPException(503, f"cannot store {key}: {error}") from error


@app.post("/{key}")
async def say(key: str, message: str, seconds: int) -> StreamingResponse:
    messages = await load(key)

    async def answer() -> AsyncIterator[str]:
        for _ in range(seconds):
            yield "data: word\n\n"
            await asyncio.sleep(1)
        messages.append(message)
        yield "data: [DONE]\n\n"

    return StreamingResponse(answer(), media_type="text/event-stream")


@app.get("/{key}")
async def load(key: str) -> list[str]:
    """Returns a session. While the store is away, it waits as a database's client would."""
    while key not in sessions:
        try:
            sessions[key] = json.loads((STORE / key).read_text())
        except FileNotFoundError:
            sessions[key] = []
        except OSError:
            await asyncio.sleep(RETRY_SECONDS)
    return sessions[key]


def store(key: str) -> None:
    """Stores a session and forgets it. After an error the session stays."""
    draft = STORE / str(uuid.uuid4())
    draft.write_text(json.dumps(sessions[key]))
    draft.rename(STORE / key)
    del sessions[key]
