"""Reads the blocks, links and anchors of a Markdown file, as GitHub does."""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FENCED = re.compile(r"^( *)(`{3,}|~{3,})(\w*).*\n((?:.*\n)*?) *\2 *$", re.MULTILINE)
# A span of code may continue on the next line, but not in the next paragraph.
SPAN = re.compile(r"(?<!`)(`+)(?!`)((?:.|\n(?!\n))+?)(?<!`)\1(?!`)")
LINK = re.compile(r"""\]\(\s*<?([^\s)>]+)|^ *\[[^\]^]+\]: +<?([^\s>]+)|\b(?:href|src)="([^"]+)""", re.MULTILINE)


@dataclass(frozen=True)
class Block:
    page: str
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


@dataclass(frozen=True)
class Heading:
    line: int
    level: int


def blocks(part: str) -> list[Block]:
    """Returns the blocks of a page, or with `PAGE#ANCHOR` those of one section and its subsections."""
    page, _, anchor = part.partition("#")
    found = [
        Block(page, line_of(fenced), fenced[3], re.sub(f"(?m)^{fenced[1]}", "", fenced[4]))
        for fenced in FENCED.finditer((ROOT / page).read_text())
    ]
    if not anchor:
        return found
    lines = section(page, anchor)
    return [block for block in found if block.line in lines]


def section(page: str, anchor: str) -> range:
    """Returns the lines from a heading to the next one of the same or a higher level."""
    all_headings = headings(page)
    assert anchor in all_headings, f"{page} has no heading for #{anchor}"
    first = all_headings[anchor]
    ends = (other.line for other in all_headings.values() if other.line > first.line and other.level <= first.level)
    return range(first.line, next(ends, sys.maxsize))


def spans(page: str) -> list[tuple[int, str]]:
    """Returns each span of code in the prose, with its line."""
    return [(line_of(found), " ".join(found[2].split())) for found in SPAN.finditer(prose(page))]


def links(page: str) -> list[tuple[int, str]]:
    """Returns the target of each link and image outside code, with its line."""
    text = SPAN.sub(blank, prose(page))
    return [(line_of(found), found[1] or found[2] or found[3]) for found in LINK.finditer(text)]


def anchors(page: str) -> set[str]:
    return set(headings(page)) | set(re.findall(r'<a (?:id|name)="([^"]+)"', SPAN.sub(blank, prose(page))))


def headings(page: str) -> dict[str, Heading]:
    """Returns the headings in order, by their anchors."""
    found: dict[str, Heading] = {}
    for heading in re.finditer(r"^(#{1,6}) +(.*?)[ #]*$", prose(page), re.MULTILINE):
        shown = re.sub(r"\]\([^)]*\)", "", heading[2])
        anchor = first = re.sub(r"[^\w -]", "", shown.lower()).replace(" ", "-")
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{first}-{repeats}"
        found[anchor] = Heading(line_of(heading), len(heading[1]))
    return found


def prose(page: str) -> str:
    return FENCED.sub(blank, (ROOT / page).read_text())


def blank(found: re.Match[str]) -> str:
    """Keeps only the line breaks, so that later lines keep their numbers."""
    return "\n" * found[0].count("\n")


def line_of(found: re.Match[str]) -> int:
    return found.string.count("\n", 0, found.start()) + 1
