"""Finds the commands and examples of the guides that no test runs."""

import re
import subprocess
from collections.abc import Iterator
from itertools import takewhile

from links import CONTENTS, resolve
from markdown import ROOT, blocks, spans
from pages import OTHERS, TESTS, own_blocks


def tested_pages() -> list[str]:
    """Returns the README, the guides, and the reference pages that have steps to follow."""
    contents = (ROOT / CONTENTS).read_text()
    guides = contents.partition("\n## Guides\n")[2].partition("\n## ")[0]
    listed = {resolve(CONTENTS, link) for link in re.findall(r"^- \[.*?\]\((.*?)\)", guides, re.MULTILINE)}
    assert listed, f"{CONTENTS} lists no guides"
    followed = {part.partition("#")[0] for test in TESTS for part in test.parts}
    return sorted(listed | followed | {other.page for other in OTHERS})


def forgotten_blocks() -> Iterator[str]:
    """A test itself fails if it leaves out a block of its pages."""
    followed = {block for test in TESTS for part in test.parts for block in own_blocks(part)}
    for page in tested_pages():
        yield from (f"{block}: nobody runs this block" for block in own_blocks(page) if block not in followed)
    for step in sorted({step for _, step, _ in TESTS}):
        if f'tests/manual/run "$mandoline" {step}\n' not in (ROOT / ".ci/steps" / step).read_text():
            yield f".ci/steps/{step} does not follow its pages"
    for page, words, runner, by in OTHERS:
        if sum(words in block.text for block in blocks(page)) != 1:
            yield f"{page}: its tests expect exactly one block with {words!r}"
        if runner and (by or words) not in (ROOT / runner).read_text():
            yield f"{runner} does not run the block of {page} with {words!r}"


def unknown_commands(program: str) -> Iterator[str]:
    """Commands in prose and tables have placeholders, so only their subcommands and options are checked."""
    for page in tested_pages():
        for line, span in spans(page):
            if not (found := re.search(r"(?:^|\| |sudo -u \w+ )mandoline ([a-z].*)", span)):
                continue
            words = found[1].partition(" -- ")[0].split()
            names = takewhile(re.compile("[a-z][a-z0-9-]*").fullmatch, words)
            shown = subprocess.run([program, *names, "--help"], capture_output=True, text=True, check=False)
            options = {word for word in words if word.startswith("--")}
            if shown.returncode != 0 or not options <= set(re.findall(r"--[\w-]+", shown.stdout)):
                yield f"{page}:{line}: the program has no `mandoline {found[1]}`"
