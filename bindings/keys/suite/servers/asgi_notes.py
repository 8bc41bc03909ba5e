"""The notes on FastAPI, without any code for errors."""

import asyncio

import mandoline_keys
from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import PlainTextResponse, RedirectResponse, StreamingResponse
from notes import FORGED, Notes


async def hold(port: str) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", int(port))
    await reader.read()
    writer.close()


async def alarm(note: str, request: mandoline_keys.Request) -> None:
    for port in note.split()[3:]:
        await hold(port)
    notes.ring(note, request)


notes = Notes(alarm)
app = FastAPI()
app.add_middleware(notes.keys.middleware)


@app.post("/redirect")
async def redirect() -> RedirectResponse:
    return RedirectResponse("/get", 302)


@app.post("/relay")
async def relay() -> PlainTextResponse:
    return PlainTextResponse("whole", headers=FORGED)


@app.post("/stream")
async def stream() -> StreamingResponse:
    return StreamingResponse(["first ", "last"], headers=FORGED)


@app.api_route("/{path:path}", methods=["POST", "PATCH"], response_class=PlainTextResponse)
async def act(request: Request, path: str) -> str:
    if port := request.headers.get("hold"):
        await hold(port)
    return notes.act(request, path.split("/")[0], await request.body())


@app.websocket("/socket")
async def accept(socket: WebSocket) -> None:
    await socket.accept()
    await socket.close()
