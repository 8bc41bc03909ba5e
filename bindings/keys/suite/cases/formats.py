"""The bytes in golden/ are in users' stores, so never change them. A new format gets new files."""

import re
from pathlib import Path

from gate import Gate, expect

GOLDEN = Path(__file__).resolve().parents[1] / "golden"
# The requests that have made golden/requests-1, with their results.
REQUESTS = [
    ("/append", "é\n", {"idempotency-key": "first"}, '{"text":"é\\n"}'),
    (
        "/append/a%2fb%20%C3%A9?q=a+b%26",
        '"',
        {"idempotency-key": 'se"cond\\', "authorization": "Bearer \xe9", "cookie": "a=1; b=2"},
        '{"text":"é\\n\\""}',
    ),
    (
        "/echo",
        "😀",
        {"idempotency-key": "third", "mandoline-auth": "jwt", "mandoline-subject": "ann", "cookie": "a=1"},
        '"😀"',
    ),
]


def test_each_golden_state_comes_back_byte_for_byte(full: Gate, plain: Gate) -> None:
    for name in "value-0.1.1", "requests-1", "requests-1-without-value":
        for gate in full, plain:
            expect(gate.put((GOLDEN / name).read_bytes()), "204 m1")
            expect(gate.get().body, (GOLDEN / name).read_bytes())


def test_a_state_without_ids_has_the_bytes_of_the_first_release(full: Gate) -> None:
    full.put()
    full.ask("/set", "format 7\né")
    expect(full.get().body, (GOLDEN / "value-0.1.1").read_bytes())


def test_golden_ids_answer_their_repeats(full: Gate) -> None:
    for name in "requests-1", "requests-1-without-value":
        full.put((GOLDEN / name).read_bytes())
        for target, body, headers, result in reversed(REQUESTS):
            expect(full.ask(target, body, headers), f"200 m1 {result}")
        expect(full.get().body, (GOLDEN / name).read_bytes())


def test_new_ids_have_the_golden_bytes_apart_from_their_times(full: Gate) -> None:
    full.put()
    for target, body, headers, result in REQUESTS:
        expect(full.ask(target, body, headers), f"200 m1 {result}")
    expect(re.sub(rb",\d{13},", b",4102444800000,", full.get().body), (GOLDEN / "requests-1").read_bytes())
