"""All tests of the manual."""

import gated_examples
from guides import (
    backhaul,
    deploy,
    hosts,
    kubernetes,
    library,
    llm,
    operations,
    proxy,
    quick_start,
    readme,
    regions,
    security,
    servers,
    simulator,
)
from markdown import Block, blocks
from test_kinds import Other, Test

GUIDES = [
    readme,
    quick_start,
    servers,
    backhaul,
    library,
    llm,
    proxy,
    regions,
    simulator,
    hosts,
    kubernetes,
    deploy,
    security,
    operations,
]
TESTS: list[Test] = [*(test for guide in GUIDES for test in guide.TESTS), *gated_examples.TESTS]
OTHERS: list[Other] = [other for guide in GUIDES for other in guide.OTHERS]


def own_blocks(part: str) -> list[Block]:
    """Returns the blocks of a page or section that a reader has to follow. A `text` block is output or a picture."""
    others = [other.words for other in OTHERS if other.page == part.partition("#")[0]]
    return [
        block for block in blocks(part) if block.language != "text" and not any(words in block.text for words in others)
    ]
