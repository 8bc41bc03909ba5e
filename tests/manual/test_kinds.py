"""The two ways in which a block of the manual is tested."""

from collections.abc import Callable
from typing import NamedTuple

from reader import Reader


class Test(NamedTuple):
    """A reader follows all blocks of some pages, in order and in one terminal."""

    follow: Callable[[Reader], None]
    # The step of .ci/steps that installs the programs which these pages use.
    step: str
    # Each is a whole page, or a section with its subsections, such as `docs/proxy.md#a-first-proxy`.
    parts: list[str]


class Other(NamedTuple):
    """A block that a test outside this folder runs, usually because it needs several hosts or a compiler."""

    page: str
    # Only this block of the page has these words.
    words: str
    # The file that runs the block. It must have the same words, or else the words of `by`.
    runner: str | None
    by: str = ""
