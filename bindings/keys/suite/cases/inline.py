"""State in responses, which a PUT switches on by `mandoline-inline`."""

from concurrent.futures import ThreadPoolExecutor

from gate import MARKER, Gate, Hold, Response, expect

from cases.handlers import UPGRADE
from cases.request_ids import with_id

INLINE = "4096"
HEADING = b"format 2\n"
LONGEST_NOTE = "x" * (int(INLINE) - len(HEADING))
NOTHING = None, None, None


def described(response: Response) -> tuple[int | None, bytes | None, float | str | None]:
    return response.version(), response.state(), response.alarm()


def expect_rising(*responses: Response) -> None:
    versions = [response.version() for response in responses]
    expect(versions, sorted({version for version in versions if version is not None}))


def write(gate: Gate, target: str, body: str = "", request_id: str = "") -> Response:
    """Sends a request that changes the state, and checks that its response describes the state as a GET does."""
    response = gate.ask(target, body, with_id(request_id) if request_id else {})
    export = gate.get()
    assert export.version() is not None
    state_and_alarm = (export.body, export.alarm()) if export.body else (None, None)
    expect(described(response), (export.version(), *state_and_alarm))
    return response


def test_only_a_put_with_a_mark_and_a_limit_switches_the_headers_on(full: Gate) -> None:
    forged = {"mandoline-inline": INLINE}
    full.put(inline=INLINE)
    for mark, inline in ("m2", ""), ("m3", "many"), ("m4", "-1"), ("", INLINE):
        expect(full.put(HEADING + b"old", mark, inline).version(), None)
        expect(full.hook("PUT", "/_keys", b"", forged | {"mandoline-mark": "m5"}), "403")
        expect(full.hook("GET", "/_keys", b"", MARKER | forged).version(), None)
        expect(described(full.ask("/set", "new", forged)), NOTHING)
        expect(full.get().version(), None)


def test_each_copy_of_a_key_has_its_own_switch(full: Gate) -> None:
    full.put(inline=INLINE)
    other = full.other_key()
    expect(described(other.ask("/set", "new")), NOTHING)
    other.put()
    expect(described(other.ask("/set", "new")), NOTHING)


def test_a_state_is_sent_once_and_reads_keep_its_number(full: Gate, unversioned: Gate) -> None:
    for gate in full, unversioned:
        put = gate.put(HEADING + b"old", inline=INLINE)
        expect(described(gate.ask("/get")), (put.version(), HEADING + b"old", "none"))
        expect(described(gate.ask("/get")), (put.version(), None, None))
        changed = gate.ask("/set", "ÿÿ>?")
        expect_rising(put, changed)
        expect(changed.state(), HEADING + "ÿÿ>?".encode())
        expect(described(gate.ask("/redirect")), (changed.version(), None, None))


def test_each_get_has_the_number_and_counts_as_sending(full: Gate) -> None:
    expect(full.put(inline=INLINE).version(), full.get().version())
    version = full.put(HEADING + b"old", "m2", INLINE).version()
    export = full.get()
    unchanged = full.get(unless=export.headers["etag"])
    expect([export.version(), unchanged.status, unchanged.version()], [version, 304, version])
    expect(described(full.ask("/get")), (version, None, None))


def test_the_number_rises_when_a_version_comes_back(full: Gate) -> None:
    put = full.put(HEADING + b"a", inline=INLINE)
    tag = full.get().headers["etag"]
    expect_rising(put, write(full, "/edit", "bb"), write(full, "/edit", "c"))
    expect(full.get(unless=tag), "200 m1 format 2\nc")


def test_the_number_rises_through_a_removal_and_a_repeated_put(full: Gate, unversioned: Gate) -> None:
    for gate in full, unversioned:
        put = gate.put(HEADING + b"a", inline=INLINE)
        writes = write(gate, "/remove"), write(gate, "/set", "a"), write(gate, "/set", "b"), write(gate, "/remove")
        expect_rising(put, *writes, gate.put(inline=INLINE))


def test_request_ids_change_the_number_also_without_a_note(full: Gate, with_ids: Gate, unversioned: Gate) -> None:
    for gate in full, with_ids, unversioned:
        put = gate.put(HEADING + b"a", inline=INLINE)
        writes = [write(gate, target, "x", f"id{n}") for n, target in enumerate(["/echo", "/take", "/echo"])]
        expect_rising(put, *writes)
        expect(described(gate.ask("/echo", "x", with_id("id0"))), (writes[-1].version(), None, None))


def test_a_state_comes_with_its_alarm(full: Gate, plain: Gate, with_ids: Gate) -> None:
    for gate, alarm in (full, 1500), (plain, None), (with_ids, "unknown"):
        gate.put(HEADING + b"old", inline=INLINE)
        expect(write(gate, "/edit", "at 1500 ring").alarm(), alarm)

    before = full.get()
    full.ring()
    expect_rising(before, write(full, "/get"))


def test_a_state_above_the_limit_is_left_out_and_packed_only_for_the_get(full: Gate) -> None:
    full.put(inline=INLINE)
    longest = write(full, "/set", LONGEST_NOTE)
    large = full.ask("/append", "x")
    expect(described(large), (full.get().version(), None, None))

    packs = full.ask("/packs").body
    larger = full.ask("/append", "x")
    expect([larger.state(), full.ask("/packs").body], [None, packs])

    # The next GET finds out that the state is small again.
    small = full.ask("/set", "a")
    expect(small.version(), full.get().version())
    expect_rising(longest, large, larger, small, write(full, "/set", "b"))


def test_a_large_state_without_a_version_has_a_number_only_in_a_get(unversioned: Gate) -> None:
    unversioned.put(inline=INLINE)
    longest = write(unversioned, "/set", LONGEST_NOTE)
    expect(described(unversioned.ask("/append", "x")), NOTHING)
    first = unversioned.get()

    packs = unversioned.ask("/packs").body
    expect([described(unversioned.ask("/append", "x")), unversioned.ask("/packs").body], [NOTHING, packs])
    second = unversioned.get()
    unversioned.ask("/set", "a")
    expect_rising(longest, first, second, unversioned.get(), write(unversioned, "/set", "b"))


def test_a_key_that_is_busy_or_was_at_the_last_get_has_no_number(full: Gate) -> None:
    put = full.put(inline=INLINE)
    expect(described(full.ask("/set", "busy")), NOTHING)
    busy = full.get()
    expect(described(full.ask("/set", "done")), NOTHING)
    expect([full.unload("moved").status, described(full.ask("/get"))], [409, NOTHING])
    expect_rising(put, busy, full.get(), write(full, "/set", "next"))


def test_a_state_that_cannot_be_packed_has_no_number(full: Gate) -> None:
    full.put(inline=INLINE)
    for response in full.ask("/set", "unpackable"), full.ask("/get"):
        expect([response.status, described(response)], [200, NOTHING])
    expect(full.get(), "500")


def test_streams_and_sockets_have_no_number_and_no_response_has_a_forged_one(full: Gate) -> None:
    version = full.put(inline=INLINE).version()
    expect(described(full.ask("/relay")), (version, None, None))
    stream = full.ask("/stream")
    expect([str(stream), described(stream)], ["200 m1 first last", NOTHING])
    if full.has_sockets:
        socket = full.ask("/socket", headers=UPGRADE, method="GET")
        expect([str(socket), described(socket)], ["101 m1", NOTHING])


def test_a_response_that_outlives_its_copy_has_no_number(full: Gate) -> None:
    full.put(HEADING + b"old", inline=INLINE)
    hold = Hold()
    with hold.during(lambda: full.ask("/packs", headers={"hold": hold.port})) as late:
        full.put(HEADING + b"saved", "m2", INLINE)
    expect([late.result().headers["mandoline-mark"], described(late.result())], ["m1", NOTHING])


def test_the_number_of_each_parallel_write_names_a_state_with_that_write(full: Gate) -> None:
    full.put(inline=INLINE)
    with ThreadPoolExecutor(8) as threads:
        responses = list(threads.map(lambda number: full.ask("/append", f"({number})"), range(64)))
    carried = [(response.version(), response.state() or b"") for response in responses if response.state()]
    states = dict(carried)
    expect(len(states), len(carried))
    for number, response in enumerate(responses):
        assert b"(%d)" % number in states[response.version()], number
    lengths = [len(state) for _, state in sorted(carried)]
    expect(lengths, sorted(set(lengths)))
