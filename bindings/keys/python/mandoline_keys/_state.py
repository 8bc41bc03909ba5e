"""The bytes of a key's state: its request ids if it has any, and then its value if it has one.

The lines are:

    requests 1
    [["ID","DIGEST",FORGET_AT,RESULT],...]
    format NUMBER
    THE BYTES FROM `pack`
"""

import re

from ._lifecycle import Lifecycle, T
from ._request_log import RequestLog

REQUESTS_FORMAT = 1


class UnknownFormatError(Exception):
    """Another version of the server, or of this package, has written the state."""


def pack_state(lifecycle: Lifecycle[T], requests: RequestLog, value: T | None) -> bytes:
    head = b"requests %d\n%s\n" % (REQUESTS_FORMAT, requests.serialise()) if requests else b""
    return head if value is None else b"%sformat %d\n%s" % (head, lifecycle.format, lifecycle.pack(value))


def unpack_state(lifecycle: Lifecycle[T], state: bytes) -> tuple[RequestLog, T | None]:
    number, rest = _split_heading(b"requests", state)
    if number is None:
        return RequestLog(), _unpack_value(lifecycle, state)
    if number != REQUESTS_FORMAT:
        raise UnknownFormatError(f"format {number} of request ids")

    line, newline, value = rest.partition(b"\n")
    if not newline:
        raise ValueError("the state's list of request ids has no end")
    return RequestLog.parse(line), _unpack_value(lifecycle, value) if value else None


def _unpack_value(lifecycle: Lifecycle[T], value: bytes) -> T:
    heading, packed = _split_heading(b"format", value)
    number = heading or 0
    if number != lifecycle.format and number not in lifecycle.also_reads:
        raise UnknownFormatError(f"format {number}")
    return lifecycle.unpack(packed, number)


def _split_heading(word: bytes, state: bytes) -> tuple[int | None, bytes]:
    """Splits off a first line such as `format 2`, if the bytes have one with this word."""
    heading = re.match(word + rb" (\d{1,9})\n", state)
    return (int(heading[1]), state[heading.end() :]) if heading else (None, state)
