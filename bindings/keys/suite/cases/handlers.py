"""The three handlers, and the marks."""

import json

from gate import MARKER, Gate, Hold, expect

BODY_MAX_BYTES = 16 * 1024 * 1024
UPGRADE = {
    "connection": "upgrade",
    "upgrade": "websocket",
    "sec-websocket-version": "13",
    "sec-websocket-key": "dGhlIHNhbXBsZSBub25jZQ==",
}


def test_requests_and_the_gate_agree_on_the_spelling_of_a_key(full: Gate) -> None:
    for gate in map(full.other_key, ["a b+?&é/", "u0%40example.org"]):
        gate.put(b"format 2\nold")
        expect(gate.ask("/get"), "200 m1 old")
        gate.ask("/set", "new")
        expect(gate.get(), "200 m1 format 2\nnew")
        expect(gate.unload("moved"), "204")
        expect(gate.get(), "204")


def test_a_request_without_a_key_gets_no_state_and_no_mark(full: Gate) -> None:
    expect(full.send("POST", "/get", b"", {}), "500")
    expect(full.send("POST", "/redirect", b"", {}), "302")


def test_a_call_without_the_marker_reaches_no_handler(full: Gate) -> None:
    full.put(b"format 2\nat 0 remove")
    eviction = json.dumps({"reason": "lost", "keys": [full.key]}).encode()
    calls = [("GET", "", b""), ("PUT", "", b"format 2\n"), ("POST", "", eviction), ("POST", "/alarm", b"")]
    for method, below, body in calls:
        for headers in {}, {"mandoline-hook": "0"}:
            expect(full.hook(method, f"/_keys{below}", body, headers), "403")
    expect(full.get(), "200 m1 format 2\nat 0 remove")


def test_a_key_is_taken_only_in_a_known_format_and_within_the_limit(full: Gate) -> None:
    expect(full.put(b"x" * BODY_MAX_BYTES), "204 m1")
    expect(full.put(b"x" * (BODY_MAX_BYTES + 1), "m2"), "413")
    expect(full.put(b"format 3\nx", "m2"), "422")
    expect(full.put(b"format 2\nunreadable", "m2"), "500")
    expect(full.get(), f"200 m1 format 2\n{BODY_MAX_BYTES} old bytes")


def test_a_state_may_come_in_chunks(full: Gate) -> None:
    chunks = iter([b"for", b"mat 2\nwho", b"le"])
    expect(full.send("PUT", f"/_keys?key={full.key}", chunks, MARKER | {"mandoline-mark": "m1"}), "204 m1")
    expect(full.get(), "200 m1 format 2\nwhole")


def test_an_empty_put_with_a_mark_is_a_key_without_state(full: Gate) -> None:
    expect(full.get(), "204")
    expect(full.put(), "204 m1")
    expect(full.ask("/get"), "200 m1")
    expect(full.get(), "204 m1")
    full.ask("/set", "new")
    expect(full.get(), "200 m1 format 2\nnew")
    expect(full.put(mark="m2"), "204 m2")
    expect(full.get(), "204 m2")

    # Without a mark, these are zero bytes of format 0.
    expect(full.put(mark=""), "204")
    expect(full.get(), "200 format 2\n0 old bytes")


def test_a_removed_key_keeps_its_mark_but_a_forgotten_one_does_not(full: Gate) -> None:
    full.put(b"format 2\nsaved")
    expect(full.ask("/remove"), "200 m1")
    expect(full.get(), "204 m1")
    expect(full.unload("lost"), "204")
    expect(full.ask("/set", "fresh"), "200 none")
    expect(full.get(), "200 format 2\nfresh")


def test_a_busy_key_stays_unless_it_is_lost(full: Gate) -> None:
    quiet = full.other_key()
    full.put(b"format 2\nbusy", mark="")
    quiet.put(b"format 2\nquiet")
    expect(full.unload("moved", quiet.key, "unknown"), f'409 {{"busy":["{full.key}"]}}')
    expect(quiet.get(), "204")
    # Only a gate without marks needs this refusal.
    expect(full.get(), "409")
    expect(full.unload("lost"), "204")
    expect(full.get(), "204")


def test_a_key_leaves_only_after_a_get_has_seen_the_result_of_its_work(full: Gate) -> None:
    full.put(b"format 2\nbusy")
    expect(full.unload("moved").status, 409)
    busy = full.get()
    expect(busy, "200 m1 (busy) format 2\nbusy")
    expect(full.get(unless=busy.headers["etag"]), "304 m1 (busy)")
    full.ask("/set", "done")
    expect(full.unload("moved").status, 409)
    expect(full.get(), "200 m1 format 2\ndone")
    expect(full.unload("moved"), "204")


def test_a_key_whose_work_has_ended_is_refused_only_once_even_if_no_get_comes(full: Gate) -> None:
    full.put(b"format 2\nbusy")
    full.get()
    expect(full.unload("idle").status, 409)
    full.ask("/set", "done")
    expect([full.unload("idle").status for _ in range(2)], [409, 204])


def test_a_value_of_a_known_version_is_not_packed(full: Gate) -> None:
    full.put(b"format 2\nold")
    tag, packs = full.get().headers["etag"], full.ask("/packs").body
    expect(full.get(unless=tag), "304 m1")
    expect(full.ask("/packs").body, packs)

    # The next value has the same version.
    full.ask("/set", "new")
    expect(full.get(unless=tag), "200 m1 format 2\nnew")
    tag = full.get().headers["etag"]
    full.ask("/append", "er")
    expect(full.get(unless=tag), "200 m1 format 2\nnewer")


def test_each_response_has_the_mark_of_its_key(full: Gate) -> None:
    full.put(b"format 2\nsaved")
    for gate, mark in (full, "m1"), (full.other_key(), "none"):
        expect(gate.ask("/redirect"), f"302 {mark}")
        if gate.has_sockets:
            expect(gate.ask("/socket", headers=UPGRADE, method="GET"), f"101 {mark}")


def test_a_response_has_the_mark_of_its_requests_arrival(full: Gate) -> None:
    full.put()
    hold = Hold()
    with hold.during(lambda: full.ask("/packs", headers={"hold": hold.port})) as late:
        expect(full.put(mark="m2"), "204 m2")
    expect([late.result().status, late.result().headers["mandoline-mark"]], [200, "m1"])


def test_a_handler_that_outlives_its_key_cannot_use_the_state_of_a_later_put(full: Gate) -> None:
    def outlive(gate: Gate, target: str) -> None:
        hold = Hold()
        with hold.during(lambda: gate.ask(target, "late", {"hold": hold.port})) as late:
            expect(gate.unload("lost"), "204")
            gate.put(b"format 2\nsaved", "m2")
        expect(late.result().status, 500)
        expect(gate.get(), "200 m2 format 2\nsaved")

    for target in "/get", "/set", "/remove", "/append":
        outlive(full.other_key(), target)
        full.put(b"format 2\nold")
        outlive(full, target)


def test_behind_a_gate_without_marks_a_handler_that_outlives_a_put_gets_the_new_value(full: Gate) -> None:
    hold = Hold()
    with hold.during(lambda: full.ask("/get", headers={"hold": hold.port})) as late:
        full.put(b"format 2\nback", mark="")
    expect(late.result(), "200 none back")
