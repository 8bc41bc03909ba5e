"""Alarms. A note such as `at 1500 remove` names its time, and what its alarm does."""

import math
from contextlib import closing
from http.client import HTTPConnection

from gate import MARKER, TIMEOUT_SECONDS, Gate, Hold, expect

YEAR_9999_MS = 253_402_300_799_000


def test_only_a_server_with_alarms_declares_them(full: Gate, plain: Gate) -> None:
    for gate, header in (full, "none"), (plain, None):
        expect(gate.get().alarm(), header)
        for state in b"", b"format 2\nquiet":
            gate.put(state)
            expect(gate.get().alarm(), header)


def test_an_alarm_in_the_past_rings_once(full: Gate) -> None:
    for time in 1500, 0, -5:
        expect(full.put(b"format 2\nat %d ring" % time).alarm(), time)
        tag = full.get().headers["etag"]
        expect(full.get(unless=tag).alarm(), time)
        expect([str(full.ring()), str(full.ring())], ["204 m1", "204 m1"])
        expect([str(full.get()), full.get().alarm()], ["200 m1 format 2\nrung", "none"])


def test_an_alarm_in_the_year_9999_does_not_ring(full: Gate) -> None:
    full.put(b"format 2\nat %d remove" % YEAR_9999_MS)
    expect(full.ring(), "204 m1")
    expect(full.get().alarm(), YEAR_9999_MS)


def test_the_alarm_of_an_unknown_key_has_a_wrong_mark(full: Gate) -> None:
    expect(full.ring(), "204 none")
    expect(full.get(), "204")


def test_a_time_that_is_not_a_number_never_rings_and_the_gate_can_see_it(full: Gate) -> None:
    """The gate refuses such a header with advice. `none` would lose the alarm without a word."""
    full.put()
    full.ask("/set", "at NaN remove")
    time = full.get().alarm()
    assert isinstance(time, float) and math.isnan(time), time
    expect(full.ring(), "204 m1")
    expect(full.ask("/get"), "200 m1 at NaN remove")


def test_an_alarm_that_always_fails_keeps_its_time_and_stops_nothing_else(full: Gate) -> None:
    other = full.other_key()
    full.put(b"format 2\nat 7000 fail")
    other.put(b"format 2\nat 7000 remove")
    expect([full.ring().status for _ in range(3)], [500] * 3)
    expect(full.get().alarm(), 7000)
    expect([str(other.ring()), str(other.get())], ["204 m1", "204 m1"])

    full.ask("/set", "at 7000 ring")
    expect([str(full.ring()), str(full.ask("/get"))], ["204 m1", "200 m1 rung"])


def test_a_retry_waits_for_an_alarm_that_is_still_running(full: Gate) -> None:
    hold = Hold()
    full.put(f"format 2\nat 0 remove {hold.port}".encode())
    with closing(HTTPConnection("127.0.0.1", full.port, timeout=TIMEOUT_SECONDS)) as retry:
        with hold.during(full.ring) as first:
            retry.request("POST", f"/_keys/alarm?key={full.key}", headers=MARKER)
            # This later call gives the server the time to start the retry.
            expect(full.other_key().get(), "204")
        expect([str(first.result()), retry.getresponse().status], ["204 m1", 204])
    expect(full.get(), "204 m1")


def test_an_alarm_that_outlives_its_key_cannot_change_the_state_of_a_later_put(full: Gate) -> None:
    hold = Hold()
    full.put(f"format 2\nat 0 remove {hold.port}".encode())
    with hold.during(full.ring) as late:
        full.unload("lost")
        full.put(b"format 2\nsaved", "m2")
    assert late.result().headers["mandoline-mark"] != "m2"
    expect(full.get(), "200 m2 format 2\nsaved")
