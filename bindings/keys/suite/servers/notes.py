"""The application of ../README.md, apart from its framework."""

import json
import os
from collections.abc import Awaitable, Callable
from datetime import timedelta

from mandoline_keys import Keys, Request

FORGED = {"Mandoline-Version": "999999", "Mandoline-State": "Zm9yZ2Vk", "Mandoline-Alarm": "1"}


class Notes:
    def __init__(self, alarm: Callable[[str, Request], Awaitable[None] | None]) -> None:
        self.packs = 0
        has_alarms = "NO_ALARMS" not in os.environ
        self.keys = Keys[str](
            format=2,
            also_reads=[0],
            pack=self.pack,
            unpack=unpack,
            version=None if "NO_VERSION" in os.environ else len,
            is_busy=lambda note: note == "busy",
            alarm_at=alarm_at if has_alarms else None,
            alarm=alarm if has_alarms else None,
            remember_requests=None if "NO_IDS" in os.environ else timedelta(minutes=10),
        )

    def pack(self, note: str) -> bytes:
        self.packs += 1
        if note == "unpackable":
            raise ValueError("the note is unpackable")
        return note.encode()

    def ring(self, note: str, request: Request) -> None:
        match note.split()[2]:
            case "fail":
                raise RuntimeError("the alarm fails")
            case "remove":
                self.keys.remove(request)
            case _:
                self.keys.set(request, "rung")

    def act(self, request: Request, action: str, body: bytes) -> str:
        """Returns the body of the response."""
        match action:
            case "packs":
                return str(self.packs)
            case "get":
                return self.keys.get(request) or ""
            case "set" | "edit":
                self.keys.set(request, body.decode())
            case "remove":
                self.keys.remove(request)
            case _:
                result = self.keys.once(request, body, lambda: self.change(request, action, body.decode()))
                return json.dumps(result, separators=(",", ":"), ensure_ascii=False)
        return ""

    def change(self, request: Request, action: str, text: str) -> object:
        if action == "echo":
            return text
        note = self.keys.get(request) or ""
        if action == "take":
            self.keys.remove(request)
            return {"text": note}
        if note == "locked":
            raise RuntimeError("the note is locked")
        self.keys.set(request, note + text)
        return {"text": note + text}


def unpack(packed: bytes, number: int) -> str:
    if packed == b"unreadable":
        raise ValueError("the note is unreadable")
    return f"{len(packed)} old bytes" if number == 0 else packed.decode()


def alarm_at(note: str) -> float | None:
    return float(note.split()[1]) / 1000 if note.startswith("at ") else None
