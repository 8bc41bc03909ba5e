"""What a reader does in Security, and what the text promises."""

from reader import Reader, expect
from test_kinds import Other, Test


def security(reader: Reader) -> None:
    reader.run("ip address add 10.0.0.1 dev lo")
    expect(reader.follow("access init"), "[0-9a-f]{64}", "^carts +serve carts")
    reader.follow("openssl")
    reader.follow("mandoline assigner")
    expect(reader.follow("job delete"), "^job carts is at version 1$", "^refused$")
    expect(reader.log.read_text(), "^error: carts may not do this: .*`operate carts`")

    reader.follow("callers:")
    expect(reader.run("mandoline access check access.yaml"), r"^ci +operate carts, write routes/carts\*")


TESTS = [
    Test(security, "manual", ["docs/security.md"]),
]

OTHERS: list[Other] = []
