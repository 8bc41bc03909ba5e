"""The routes of express/rooms.mjs without Socket.IO, with the package mandoline-keys."""

from fastapi import FastAPI, Request, WebSocket
from fastapi.responses import RedirectResponse
from fastapi.staticfiles import StaticFiles
from mandoline_keys import Keys
from starlette.requests import HTTPConnection

counters = Keys[int](format=1, pack=lambda count: b"%d" % count, unpack=lambda packed, _: int(packed))
app = FastAPI()
app.add_middleware(counters.middleware)
app.mount("/static", StaticFiles(directory="../express"))


def increment(request: HTTPConnection) -> int:
    count = (counters.get(request) or 0) + 1
    counters.set(request, count)
    return count


@app.post("/count")
async def count_by_http(request: Request) -> int:
    return increment(request)


@app.post("/form")
async def submit_form() -> RedirectResponse:
    return RedirectResponse("/static/package.json", 303)


@app.websocket("/socket")
async def count_by_websocket(socket: WebSocket) -> None:
    await socket.accept()
    await socket.send_text(str(increment(socket)))
    await socket.receive()
