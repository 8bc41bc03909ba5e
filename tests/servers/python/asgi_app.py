"""A server for uvicorn. With $POOL it also forks helpers, which inherit its listening socket."""

import multiprocessing
import os
from functools import cache
from multiprocessing.pool import Pool

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route


@cache
def pool() -> Pool:
    return multiprocessing.get_context("fork").Pool(3)


async def echo(request: Request) -> PlainTextResponse:
    if "POOL" in os.environ:
        pool()
    return PlainTextResponse(request.path_params["key"])


async def unload(request: Request) -> PlainTextResponse:
    return PlainTextResponse(status_code=200 if request.headers.get("mandoline-hook") == "1" else 403)


app = Starlette(routes=[Route("/_unload", unload, methods=["POST"]), Route("/{key}", echo, methods=["GET", "POST"])])
