"""An ordinary client of OpenAI's chat API. It knows nothing of Mandoline."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPResponse

SYSTEM_PROMPT = "You are a helpful assistant. Answer briefly."


class ChatError(Exception):
    """A request failed, or its answer was cut short."""


@dataclass
class Answer:
    text: str
    server: str
    prompt_tokens: int
    cached_tokens: int


class Chat:
    """One conversation. Without a session id, the proxies recognize the conversation by its beginning."""

    def __init__(self, session_id: str | None = None) -> None:
        self.headers = {"x-session-id": session_id} if session_id else {}
        self.messages = [{"role": "system", "content": SYSTEM_PROMPT}]

    def ask(self, port: int, question: str, on_text: Callable[[str], None] | None = None, **options: object) -> Answer:
        """Sends the whole conversation and streams the answer. A failed turn leaves the conversation as it was."""
        messages = [*self.messages, {"role": "user", "content": question}]
        request = {"messages": messages, "stream": True, "stream_options": {"include_usage": True}, **options}
        with post(port, "/v1/chat/completions", request, self.headers) as response:
            answer = read_stream(response, on_text)
        self.messages = [*messages, {"role": "assistant", "content": answer.text}]
        return answer


@contextmanager
def post(port: int, path: str, request: object, headers: dict[str, str]) -> Iterator[HTTPResponse]:
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=600)) as connection:
            connection.request("POST", path, json.dumps(request), {"content-type": "application/json", **headers})
            response = connection.getresponse()
            if response.status != 200:
                raise ChatError(f"status {response.status}: {response.read().decode(errors='replace').strip()}")
            yield response
    except (OSError, HTTPException) as error:
        raise ChatError(f"the connection failed: {error!r}") from error


def read_stream(response: HTTPResponse, on_text: Callable[[str], None] | None) -> Answer:
    text, answer = "", None
    for line in response:
        if line.strip() == b"data: [DONE]" and answer:
            return answer
        if not (line.startswith(b"data: {") and line.endswith(b"\n")):
            continue
        event = json.loads(line.removeprefix(b"data: "))
        if "error" in event:
            raise ChatError(f"the server failed: {event['error']}")
        for choice in event["choices"]:
            if piece := choice["delta"].get("content"):
                text += piece
                if on_text:
                    on_text(piece)
        if usage := event.get("usage"):
            cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
            answer = Answer(text, event["model"], usage["prompt_tokens"], cached_tokens)
    raise ChatError("the answer was cut short")
