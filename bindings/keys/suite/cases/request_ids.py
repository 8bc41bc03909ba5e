"""Requests that take effect once."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from gate import Gate, Response, expect

REMEMBER_MS = 10 * 60 * 1000
# In the year 2100.
LATER_MS = 4_102_444_800_000
ANY_DIGEST = "0" * 32


def with_id(request_id: str) -> dict[str, str]:
    return {"idempotency-key": request_id}


def state_of(rows: list[list[Any]], value: bytes = b"") -> bytes:
    return b"requests 1\n%s\n%s" % (json.dumps(rows).encode(), value)


def rows_of(response: Response) -> Any:
    heading, rows, _ = response.body.split(b"\n", 2)
    expect(heading, b"requests 1")
    return json.loads(rows)


def ids_of(gate: Gate) -> list[str]:
    return [row[0] for row in rows_of(gate.get())]


def test_a_request_without_an_id_runs_each_time_and_leaves_no_trace(full: Gate) -> None:
    full.put()
    expect(full.ask("/append", "a"), '200 m1 {"text":"a"}')
    expect(full.ask("/append", "a"), '200 m1 {"text":"aa"}')
    expect(full.get(), "200 m1 format 2\naa")


def test_a_repeat_gets_the_first_result_also_after_a_move(full: Gate) -> None:
    full.put()
    before = int(time.time() * 1000)
    expect(full.ask("/append", "a", with_id("one")), '200 m1 {"text":"a"}')
    [[_, _, forget_at, _]] = rows_of(full.get())
    assert before <= forget_at - REMEMBER_MS <= time.time() * 1000 + 1, forget_at
    expect(full.ask("/append", "a", with_id("two")), '200 m1 {"text":"aa"}')
    expect(full.ask("/append", "a", with_id("one")), '200 m1 {"text":"a"}')

    state = full.get().body
    expect(full.unload("moved"), "204")
    full.put(state, "m2")
    expect(full.ask("/append", "a", with_id("one")), '200 m2 {"text":"a"}')
    expect(full.get().body, state)


def test_repeats_at_the_same_time_take_effect_once(full: Gate) -> None:
    full.put()
    with ThreadPoolExecutor(8) as threads:
        results = list(threads.map(lambda n: str(full.ask("/append", "x", with_id(str(n // 8)))), range(40)))
    expect([len(set(results[first : first + 8])) for first in range(0, 40, 8)], [1] * 5)
    expect(full.ask("/get"), "200 m1 xxxxx")


def test_each_key_has_its_own_ids(full: Gate) -> None:
    for gate, text in (full, "a"), (full.other_key(), "b"):
        gate.put()
        expect(gate.ask("/append", text, with_id("one")), f'200 m1 {{"text":"{text}"}}')


def test_an_id_that_comes_again_with_another_request_is_refused(full: Gate) -> None:
    caller = with_id("one") | {"authorization": "Bearer ann", "cookie": "c=1"}
    full.put()
    full.ask("/append?to=1", "a", caller)
    state = full.get().body
    expect(full.ask("/append?to=1", "b", caller), "422 m1")
    expect(full.ask("/append?to=2", "a", caller), "422 m1")
    expect(full.ask("/echo?to=1", "a", caller), "422 m1")
    expect(full.ask("/append?to=1", "a", caller, "PATCH"), "422 m1")
    # These two would have the first request's bytes if the parts were simply joined.
    expect(full.ask("/append?to=1a", "", caller), "422 m1")
    expect(full.ask("/append?to=1", "a", caller | {"authorization": "Bearer annc", "cookie": "=1"}), "422 m1")
    for other in {"authorization": "Bearer bob"}, {"cookie": "c=2"}, {"mandoline-subject": "ann"}:
        expect(full.ask("/append?to=1", "a", caller | other), "422 m1")
    expect(full.ask("/append?to=1", "a", caller | {"user-agent": "other"}), '200 m1 {"text":"a"}')
    expect(full.get().body, state)


def test_a_caller_with_a_subject_may_renew_its_token(full: Gate) -> None:
    caller = with_id("one") | {"mandoline-auth": "jwt", "mandoline-subject": "ann", "authorization": "Bearer old"}
    full.put()
    full.ask("/append", "a", caller)
    expect(full.ask("/append", "a", caller | {"authorization": "Bearer new", "cookie": "c=1"}), '200 m1 {"text":"a"}')
    for other in {"mandoline-subject": "bob"}, {"mandoline-auth": "partners"}:
        expect(full.ask("/append", "a", caller | other), "422 m1")


def test_an_id_has_1_to_255_visible_ascii_characters(full: Gate) -> None:
    full.put()
    for invalid in "", "two words", "tab\tbed", "é", "x" * 256, "x" * 1_000_000:
        expect(full.ask("/append", "a", with_id(invalid)), "400 m1")
    expect(full.get(), "204 m1")

    valid = ["!", "x" * 255, "".join(map(chr, range(0x21, 0x7F))), "__proto__", "7", "1"]
    for request_id in valid * 2:
        expect(full.ask("/append", "a", with_id(request_id)).status, 200)
    expect([ids_of(full), str(full.ask("/get"))], [valid, "200 m1 aaaaaa"])


def test_a_change_that_throws_records_nothing(full: Gate) -> None:
    full.put(b"format 2\nlocked")
    expect(full.ask("/append", "a", with_id("one")).status, 500)
    expect(full.get(), "200 m1 format 2\nlocked")
    full.ask("/set", "open")
    expect(full.ask("/append", "a", with_id("one")), '200 m1 {"text":"opena"}')


def test_a_full_list_refuses_only_new_ids(full: Gate) -> None:
    many = [[str(number), ANY_DIGEST, LATER_MS, None] for number in range(9_999)]
    # With its quotes, this result leaves one byte.
    large = [["large", ANY_DIGEST, LATER_MS, "x" * (1024 * 1024 - 3)]]
    for rows in many, large:
        full.put(state_of(rows))
        expect(full.ask("/append", "a", with_id("last")), '200 m1 {"text":"a"}')
        expect(full.ask("/append", "b", with_id("new")), "429 m1")
        expect(full.ask("/append", "a", with_id("last")), '200 m1 {"text":"a"}')
        expect(full.ask("/append", "c"), '200 m1 {"text":"ac"}')


def test_outdated_ids_make_room_at_the_next_change(full: Gate) -> None:
    outdated = [[str(number), ANY_DIGEST, 1, "x" * 200] for number in range(10_000)]
    full.put(state_of([["kept", ANY_DIGEST, LATER_MS, None], *outdated], b"format 2\na"))
    expect(full.ask("/append", "b", with_id("7")), '200 m1 {"text":"ab"}')
    expect(ids_of(full), ["kept", "7"])


def test_ids_outlive_a_removal(full: Gate) -> None:
    full.put()
    full.ask("/append", "a", with_id("one"))
    full.ask("/remove")
    expect(full.ask("/append", "a", with_id("one")), '200 m1 {"text":"a"}')
    expect(full.get().body.endswith(b"]]\n"), True)

    # This change itself removes the note.
    full.ask("/set", "b")
    expect(full.ask("/take", "", with_id("two")), '200 m1 {"text":"b"}')
    full.put(full.get().body, "m2")
    full.ask("/set", "c")
    expect(full.ask("/take", "", with_id("two")), '200 m2 {"text":"b"}')
    expect([ids_of(full), str(full.ask("/get"))], [["one", "two"], "200 m2 c"])


def test_a_key_with_only_ids_deletes_them_by_an_alarm(full: Gate) -> None:
    full.put()
    full.ask("/echo", "a", with_id("one"))
    only_ids = full.get()
    expect(only_ids.alarm(), rows_of(only_ids)[0][2])
    expect([str(full.ring()), full.get().body], ["204 m1", only_ids.body])

    expect(full.put(state_of([["a", ANY_DIGEST, 9000, 1], ["b", ANY_DIGEST, 5000, 2]])).alarm(), 9000)
    expect([str(full.ring()), str(full.get()), full.get().alarm()], ["204 m1", "204 m1", "none"])


def test_a_value_keeps_its_own_alarm_beside_ids(full: Gate) -> None:
    rows = [["one", ANY_DIGEST, LATER_MS, None]]
    expect(full.put(state_of(rows, b"format 2\nquiet")).alarm(), "none")
    expect(full.put(state_of(rows, b"format 2\nat 5000 remove")).alarm(), 5000)
    full.ring()
    expect([ids_of(full), full.get().alarm()], [["one"], LATER_MS])


def test_the_etag_covers_the_ids(full: Gate) -> None:
    full.put(state_of([["outdated", ANY_DIGEST, 1, None]], b"format 2\nsame"))
    # The first request only prunes, the second only records, and the third is a repeat.
    for headers, status in ({}, 200), (with_id("one"), 200), (with_id("one"), 304):
        tag = full.get().headers["etag"]
        full.ask("/echo", "a", headers)
        expect(full.get(unless=tag).status, status)


def test_a_version_without_the_setting_keeps_ids_and_has_no_once(full: Gate, plain: Gate) -> None:
    full.put()
    full.ask("/append", "a", with_id("one"))
    plain.put(full.get().body)
    expect(plain.ask("/append", "b").status, 500)
    plain.ask("/remove")
    expect(plain.get().alarm(), None)
    plain.ask("/set", "changed")
    full.put(plain.get().body, "m2")
    expect(full.ask("/append", "a", with_id("one")), '200 m2 {"text":"a"}')
    expect(full.ask("/get"), "200 m2 changed")


def test_a_version_with_only_ids_ends_no_alarm_that_it_cannot_read(with_ids: Gate) -> None:
    expect(with_ids.get().alarm(), "unknown")
    expect(with_ids.put(b"format 2\nat 5000 ring").alarm(), "unknown")
    with_ids.ask("/append", " ", with_id("one"))
    expect(with_ids.get().alarm(), "unknown")

    # The time of the ids replaces that of a removed value, and the next value ends it.
    with_ids.ask("/remove")
    only_ids = with_ids.get()
    expect(only_ids.alarm(), rows_of(only_ids)[0][2])
    with_ids.ask("/set", "new")
    expect(with_ids.get().alarm(), "none")


def test_unknown_or_damaged_ids_refuse_the_key(full: Gate) -> None:
    full.put(b"format 2\nold")
    expect(full.put(b"requests 2\n[]\nformat 2\nnew", "m2"), "422")
    expect(full.put(state_of([], b"format 3\nnew"), "m2"), "422")
    bad_rows: list[list[Any]] = [["a"], [1, ANY_DIGEST, 1, 1], ["a", '"', 1, 1], ["a", ANY_DIGEST, "soon", 1]]
    torn = [b"requests 1\n", b"requests 1\n[]", b"requests 1\n[[\n", b"requests 1\n{}\n"]
    for damaged in *torn, *(state_of([row]) for row in bad_rows):
        expect(full.put(damaged, "m2"), "500")
    expect(full.get(), "200 m1 format 2\nold")
