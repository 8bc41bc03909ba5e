"""A chat server that streams its answers. It has no database code, because its gate has a store."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import StreamingResponse
from mandoline_keys import Keys

IS_BAD_RELEASE = Path("bad-release").exists()

sessions = Keys[list[str]](
    format=1,
    pack=lambda messages: json.dumps(messages).encode(),
    unpack=lambda packed, _: json.loads(packed),
)
app = FastAPI()
app.add_middleware(sessions.middleware)


@app.post("/{key}")
async def say(request: Request, message: str, seconds: int) -> StreamingResponse:
    messages = await show(request)
    sessions.set(request, messages)

    async def answer() -> AsyncIterator[str]:
        for _ in range(seconds):
            yield "data: word\n\n"
            await asyncio.sleep(1)
        messages.append(message)
        yield "data: [DONE]\n\n"

    return StreamingResponse(answer(), media_type="text/event-stream")


@app.get("/{key}")
async def show(request: Request) -> list[str]:
    if IS_BAD_RELEASE:
        raise HTTPException(500)
    messages = sessions.get(request)
    return [] if messages is None else messages
