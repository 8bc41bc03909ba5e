"""The ids of a key's recent requests, and their results."""

import hashlib
import json
import re
from typing import NamedTuple

from ._call import Call

# Each save of a key writes all its ids and results, so these limits bound the cost of a save.
IDS_MAX = 10_000
RESULTS_MAX_BYTES = 1024 * 1024
DIGEST_BYTES = 16


class RequestError(Exception):
    """`once` has refused a request, and has changed nothing. The middleware responds with `status`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Identity(NamedTuple):
    id: str
    digest: str


class Outcome(NamedTuple):
    digest: str
    forget_at_ms: int
    result_json: bytes


def identify(call: Call, body: bytes) -> Identity | None:
    """Returns None for a request without an id."""
    request_id = call.header("idempotency-key")
    if request_id is None:
        return None
    if not re.fullmatch("[!-~]{1,255}", request_id):
        raise RequestError(400, "the Idempotency-Key must have 1 to 255 visible ASCII characters: use a UUID")

    # A subject stays the same if the caller's token is renewed between two attempts.
    if (subject := call.header("mandoline-subject")) is not None:
        caller = [call.header("mandoline-auth"), subject, None, None]
    else:
        caller = [None, None, call.header("authorization"), call.header("cookie")]
    head = [(text or "").encode("latin-1") for text in (*caller, call.method(), call.target())]
    digest = hashlib.sha256()
    for part in *head, body:
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return Identity(request_id, digest.digest()[:DIGEST_BYTES].hex())


class RequestLog:
    def __init__(self) -> None:
        self._outcomes: dict[str, Outcome] = {}
        self._results_bytes = 0

    @classmethod
    def parse(cls, line: bytes) -> "RequestLog":
        log = cls()
        rows = json.loads(line)
        for row in rows if isinstance(rows, list) else [None]:
            match row:
                case [str(request_id), str(digest), int(forget_at_ms), result] if re.fullmatch("[0-9a-f]{32}", digest):
                    log.record(Identity(request_id, digest), forget_at_ms, to_json(result))
                case _:
                    raise ValueError("the state's list of request ids is damaged")
        return log

    def serialise(self) -> bytes:
        rows = (
            b'[%s,"%s",%d,%s]' % (json.dumps(request_id).encode(), digest.encode(), forget_at_ms, result_json)
            for request_id, (digest, forget_at_ms, result_json) in self._outcomes.items()
        )
        return b"[%s]" % b",".join(rows)

    def __len__(self) -> int:
        return len(self._outcomes)

    def last_forget_at_ms(self) -> int | None:
        """Returns when all ids are outdated."""
        return max((outcome.forget_at_ms for outcome in self._outcomes.values()), default=None)

    def admit(self, identity: Identity) -> bytes | None:
        """Returns the result of a repeated request as JSON, or None for a new request that may be recorded."""
        if known := self._outcomes.get(identity.id):
            if known.digest != identity.digest:
                raise RequestError(422, "this Idempotency-Key was used for another request: give each its own id")
            return known.result_json
        if len(self._outcomes) >= IDS_MAX or self._results_bytes >= RESULTS_MAX_BYTES:
            raise RequestError(429, "this key remembers too many recent requests: try again later")
        return None

    def record(self, identity: Identity, forget_at_ms: int, result_json: bytes) -> None:
        self._outcomes[identity.id] = Outcome(identity.digest, forget_at_ms, result_json)
        self._results_bytes += len(result_json)

    def prune(self, now_ms: int) -> bool:
        """Returns True if any id was outdated."""
        outdated = [request_id for request_id, outcome in self._outcomes.items() if outcome.forget_at_ms <= now_ms]
        for request_id in outdated:
            self._results_bytes -= len(self._outcomes.pop(request_id).result_json)
        return bool(outdated)


def to_json(value: object) -> bytes:
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
    # UTF-8 cannot encode a lone surrogate, and its escape in Python is also the one of JSON.
    return text.encode(errors="backslashreplace")
