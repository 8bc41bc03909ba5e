"""A client of the autosharding protocol, written from gRFC A119. It shares no code with the server.

It has one stream. It does not reconnect, and it does not connect to endpoints.
"""

import uuid
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain
from queue import SimpleQueue
from typing import Any, NamedTuple

import grpc
from messages import Request, Response

METHOD = "/google.cloud.autosharding.v1.AutoshardingService/WatchShardingAssignment"
MAX_KEY_BYTES = 512
MAX_ERROR_CHARACTERS = 512
# Sorts after every allowed key, so it stands for an unset `end_key`.
END = b"\xff" * (MAX_KEY_BYTES + 1)


class Slice(NamedTuple):
    start: bytes
    end: bytes
    endpoints: list[str]


@dataclass
class Assignment:
    """The slices are sorted and cover all keys. If none was valid, there are none."""

    generation: int
    slices: list[Slice]
    problems: list[str]

    def lookup(self, header: str) -> list[str]:
        """Returns the endpoints for the value of the key header."""
        return self.slices[bisect_right(self.slices, header.encode(), key=lambda one: one.start) - 1].endpoints


class Client:
    def __init__(self, responses: Iterator[Any], requests: SimpleQueue[Any], generation: int) -> None:
        self.responses, self.requests, self.generation = responses, requests, generation

    def receive(self) -> Assignment:
        """Reads the next assignment, validates it, and acknowledges it."""
        chunks, generation = self.read_chunks()
        assignment = validate(chunks, generation, self.generation)
        accepted, error = bool(assignment.slices), "; ".join(assignment.problems)[:MAX_ERROR_CHARACTERS]
        self.requests.put(
            Request(assignment_ack={"generation": generation, "accepted": accepted, "error_message": error})
        )
        if accepted:
            self.generation = generation
        return assignment

    def read_chunks(self) -> tuple[list[Any], int]:
        chunks: list[Any] = []
        for response in self.responses:
            assert len(response.ListFields()) == 1, "a response must have exactly one field"
            if response.HasField("metadata"):
                return chunks, response.metadata.generation
            if response.HasField("chunk"):
                chunks.append(response.chunk)
        raise AssertionError("the server ended the stream with OK")


def connect(address: str) -> grpc.Channel:
    """Returns a channel with a connection of its own."""
    return grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)])


@contextmanager
def watch(channel: grpc.Channel, target: str, token: str, timeout: float, generation: int = 0) -> Iterator[Client]:
    """Opens a stream for assignments after `generation`. The timeout is for the whole stream, in seconds."""
    requests: SimpleQueue[Any] = SimpleQueue()
    config = {"target": target, "client_uuid": str(uuid.uuid4()), "latest_generation": generation}
    requests.put(Request(initial_client_config=config))
    call = channel.stream_stream(METHOD, Request.SerializeToString, Response.FromString)(
        iter(requests.get, None), timeout, (("authorization", f"Bearer {token}"),), wait_for_ready=True
    )
    try:
        yield Client(call, requests, generation)
    finally:
        call.cancel()
        requests.put(None)


def validate(chunks: list[Any], generation: int, latest: int) -> Assignment:
    """Follows the gRFC's section "Handling assignments from the Autosharding server"."""
    if generation <= latest:
        return Assignment(generation, [], [f"stale generation: {generation} is not above {latest}"])
    problems: list[str] = []
    slices = drop_overlaps(sorted(valid_slices(chunks, problems)), problems)
    if not slices:
        return Assignment(generation, [], [*problems, "no valid slice"])
    return Assignment(generation, fill_gaps(slices, problems), problems)


def valid_slices(chunks: list[Any], problems: list[str]) -> Iterator[Slice]:
    names = dict(enumerate(state.endpoint for chunk in chunks for state in chunk.endpoints))
    for one in chain.from_iterable(chunk.slice_assignments for chunk in chunks):
        keys = one.slice
        start, end = keys.start_key, keys.end_key
        is_too_long = len(start) > MAX_KEY_BYTES or len(end) > MAX_KEY_BYTES
        if not end and not keys.HasField("end_key"):
            end = END
        if is_too_long or start >= end or not one.HasField("slice"):
            problems.append(f"invalid range at {start!r}")
            continue
        try:
            yield Slice(start, end, [names[state.endpoint_index] for state in one.endpoints])
        except KeyError:
            problems.append(f"invalid endpoint at {start!r}")


def drop_overlaps(slices: list[Slice], problems: list[str]) -> list[Slice]:
    disjoint, covered = [], b""
    for index, one in enumerate(slices):
        next_start = slices[index + 1].start if index + 1 < len(slices) else END
        if one.start < covered or next_start < one.end:
            problems.append(f"overlap at {one.start!r}")
        else:
            disjoint.append(one)
        covered = max(covered, one.end)
    return disjoint


def fill_gaps(slices: list[Slice], problems: list[str]) -> list[Slice]:
    filled, covered = [], b""
    for one in [*slices, Slice(END, END, [])]:
        if covered < one.start:
            problems.append(f"gap at {covered!r}")
            filled.append(Slice(covered, one.start, []))
        filled.append(one)
        covered = one.end
    return filled[:-1]
