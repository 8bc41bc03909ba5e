"""What a reader does in Troubleshooting, and what the text promises."""

from common_steps import start_dev
from reader import Reader, expect
from test_kinds import Other, Test


def operations(reader: Reader) -> None:
    start_dev(reader)
    expect(reader.follow("snapshot save"), "^1 job", "^kv ", "^1 job", "^kv ")


TESTS = [
    Test(operations, "manual", ["docs/operations.md"]),
]

OTHERS: list[Other] = []
