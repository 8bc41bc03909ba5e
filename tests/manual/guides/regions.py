"""What a reader does in Regions, and what the text promises."""

import re

from reader import Reader, expect
from test_kinds import Other, Test


def regions(reader: Reader) -> None:
    reader.follow("name: shop")
    reader.run("mandoline job validate shop.yaml")
    ann, zoe, ann_later, zoe_later = reader.follow("--gateway").split("HTTP/1.1 ")[1:]
    expect(ann, r"\A2", "^mandoline-task: eu-0$")
    expect(zoe, r"\A2", "^mandoline-task: us-0$")
    assert len(re.findall(r"1\.1 \S", "".join(re.findall("(?m)^via: .*", zoe)))) == 2, zoe
    expect(ann_later, r"\A200", "^pears")
    expect(zoe_later, r"\A503", "region us")


TESTS = [
    Test(regions, "manual", ["docs/regions.md"]),
]

OTHERS: list[Other] = []
