"""A chat agent with streamed answers and no database. The gate carries its sessions to their next server."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from functools import cache
from typing import Annotated, Literal

from fastapi import Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import StreamingResponse
from openai import AsyncOpenAI, OpenAIError
from openai.types.chat import ChatCompletionMessageParam
from pydantic import BaseModel, ValidationError

# Far below the 16 MiB that a gate carries, so the answers and the escapes of JSON fit too.
SESSION_MAX_CHARACTERS = 1_000_000
QUESTION_MAX_BYTES = 100_000
# A silent model holds up the move of its session.
MODEL_TIMEOUT_SECONDS = 60
PARROT_SECONDS_PER_WORD = 0.1


class Turn(BaseModel):
    question: str
    answer: str


class Session(BaseModel):
    # A version that does not know a format refuses the session, which then stays where it is.
    format: Literal[1] = 1
    turns: list[Turn] = []


class HookCall(BaseModel):
    keys: list[str]


sessions: dict[str, Session] = {}
app = FastAPI()


@app.post("/sessions", status_code=201)
async def create(mandoline_new_key: Annotated[str, Header()]) -> dict[str, str]:
    """The proxy has drawn the id, and has sent this request to its owner."""
    if mandoline_new_key in sessions:
        raise HTTPException(409, "this session exists")
    sessions[mandoline_new_key] = Session()
    return {"id": mandoline_new_key}


@app.get("/sessions/{key}")
async def find(key: str) -> Session:
    if key not in sessions:
        raise HTTPException(404, "there is no such session: create one by POST /sessions")
    return sessions[key]


@app.post("/sessions/{key}")
async def ask(key: str, request: Request) -> StreamingResponse:
    session = await find(key)
    if sum(len(turn.question) + len(turn.answer) for turn in session.turns) > SESSION_MAX_CHARACTERS:
        raise HTTPException(413, "this session is full: create another one")
    question = await read_question(request)

    async def events() -> AsyncIterator[str]:
        answer = ""
        try:
            async for piece in reply(session, question):
                answer += piece
                yield f"data: {json.dumps(piece)}\n\n"
        except OpenAIError as error:
            yield f"event: error\ndata: {json.dumps(f'the model failed: {error}')}\n\n"
            return
        # A session does not move until its answers have ended, so the turn goes along.
        session.turns.append(Turn(question=question, answer=answer))
        yield "data: [DONE]\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")


async def read_question(request: Request) -> str:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > QUESTION_MAX_BYTES:
            raise HTTPException(413, f"a question may have {QUESTION_MAX_BYTES} bytes")
    return body.decode(errors="replace")


async def reply(session: Session, question: str) -> AsyncIterator[str]:
    """Asks the model that the variable MODEL names. Without it, a parrot answers."""
    if "MODEL" not in os.environ:
        for word in question.split():
            await asyncio.sleep(PARROT_SECONDS_PER_WORD)
            yield f"{word} "
        return
    messages: list[ChatCompletionMessageParam] = []
    for turn in session.turns:
        messages.append({"role": "user", "content": turn.question})
        messages.append({"role": "assistant", "content": turn.answer})
    messages.append({"role": "user", "content": question})
    chunks = await model().chat.completions.create(model=os.environ["MODEL"], messages=messages, stream=True)
    async with chunks:
        async for chunk in chunks:
            if chunk.choices and chunk.choices[0].delta.content:
                yield chunk.choices[0].delta.content


@cache
def model() -> AsyncOpenAI:
    return AsyncOpenAI(timeout=MODEL_TIMEOUT_SECONDS)


async def require_gate(request: Request) -> None:
    """Keeps clients out of the three handlers below. Only the gate can send this header."""
    if request.headers.get("mandoline-hook") != "1":
        raise HTTPException(403, "only the gate may call the hook")


@app.get("/_keys", dependencies=[Depends(require_gate)])
async def pack(key: str) -> Response:
    return Response(sessions[key].model_dump_json()) if key in sessions else Response(status_code=204)


@app.put("/_keys", status_code=204, dependencies=[Depends(require_gate)])
async def unpack(key: str, request: Request) -> None:
    try:
        sessions[key] = Session.model_validate_json(await request.body())
    except ValidationError as error:
        raise HTTPException(422, "this version cannot read the session") from error


@app.post("/_keys", status_code=204, dependencies=[Depends(require_gate)])
async def forget(call: HookCall) -> None:
    for key in call.keys:
        sessions.pop(key, None)
