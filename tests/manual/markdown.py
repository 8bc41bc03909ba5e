"""Reads the blocks, links and anchors of a Markdown file, as GitHub does."""

import re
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


def blocks(page: str) -> list[Block]:
    text = (ROOT / page).read_text()
    return [
        Block(page, line_of(found), found[3], re.sub(f"(?m)^{found[1]}", "", found[4]))
        for found in FENCED.finditer(text)
    ]


def spans(page: str) -> list[tuple[int, str]]:
    """Returns each span of code in the prose, with its line."""
    return [(line_of(found), " ".join(found[2].split())) for found in SPAN.finditer(prose(page))]


def links(page: str) -> list[tuple[int, str]]:
    """Returns the target of each link and image outside code, with its line."""
    text = SPAN.sub(blank, prose(page))
    return [(line_of(found), found[1] or found[2] or found[3]) for found in LINK.finditer(text)]


def anchors(page: str) -> set[str]:
    text = prose(page)
    found: set[str] = set()
    for heading in re.findall(r"^#{1,6} +(.*?)[ #]*$", text, re.MULTILINE):
        shown = re.sub(r"\]\([^)]*\)", "", heading)
        anchor = first = re.sub(r"[^\w -]", "", shown.lower()).replace(" ", "-")
        repeats = 0
        while anchor in found:
            repeats += 1
            anchor = f"{first}-{repeats}"
        found.add(anchor)
    return found | set(re.findall(r'<a (?:id|name)="([^"]+)"', SPAN.sub(blank, text)))


def prose(page: str) -> str:
    return FENCED.sub(blank, (ROOT / page).read_text())


def blank(found: re.Match[str]) -> str:
    """Keeps only the line breaks, so that later lines keep their numbers."""
    return "\n" * found[0].count("\n")


def line_of(found: re.Match[str]) -> int:
    return found.string.count("\n", 0, found.start()) + 1
