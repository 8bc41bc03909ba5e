"""A chat agent with streamed answers and no database. The gate carries its sessions to their next server."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from functools import cache

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import StreamingResponse
from mandoline_keys import Keys, key_of
from openai import AsyncOpenAI, OpenAIError
from openai.types.chat import ChatCompletionMessageParam
from pydantic import BaseModel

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
    turns: list[Turn] = []


sessions = Keys[Session](
    format=1,
    pack=lambda session: session.model_dump_json().encode(),
    unpack=lambda packed, _: Session.model_validate_json(packed),
    # A session changes only by a further turn.
    version=lambda session: len(session.turns),
)
app = FastAPI()
app.add_middleware(sessions.middleware)


@app.post("/sessions", status_code=201)
async def create(request: Request) -> dict[str, str]:
    """The proxy has drawn a key for this request, and has sent it to that key's owner."""
    if sessions.get(request) is not None:
        raise HTTPException(409, "this session exists")
    sessions.set(request, Session())
    return {"id": key_of(request)}


@app.get("/sessions/{id}")
async def find(request: Request) -> Session:
    session = sessions.get(request)
    if session is None:
        raise HTTPException(404, "there is no such session: create one by POST /sessions")
    return session


@app.post("/sessions/{id}")
async def ask(request: Request) -> StreamingResponse:
    session = await find(request)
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
        # A session does not move until its answers have ended, so the turn goes along. It is added
        # before [DONE], so a gate with a store has saved each turn that a client has seen end.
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
