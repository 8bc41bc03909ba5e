"""What a reader does in Simulate your load and in Simulations, and what the text promises."""

from markdown import blocks
from reader import Reader, expect
from test_kinds import Other, Test

PAGE = "docs/simulator.md"


def expect_as_shown(output: str, words: str) -> None:
    """A seed gives the same figures everywhere, so the page's output must be exact. `..` stands for other lines."""
    (shown,) = (block.text for block in blocks(PAGE) if block.language == "text" and words in block.text)
    for lines in shown.split("..\n"):
        assert lines in output, f"the page shows:\n{lines}\nbut the output is:\n{output}"


def simulator(reader: Reader) -> None:
    report = reader.folder / "report.html"
    expect_as_shown(reader.follow("--rounds"), "Round 21")
    reader.follow("--html")
    expect(report.read_text(), "task-2 stopped")

    reader.follow("awk")
    expect_as_shown(reader.follow("sim advise"), "Would sharding")
    reader.follow("--trace")
    expect(report.read_text(), "access.log on 5 tasks", r'\\"u1\\" is hot')


def simulations(reader: Reader) -> None:
    expect(reader.follow("--plot"), "^mandoline ", "^ring ", "^  P99 ")
    expect((reader.folder / "out.svg").read_text(), "^<svg")
    expect(reader.follow("sim changes"), "^grow-zipf ", "^spike ")
    expect(reader.follow("sim queues"), "sampled keys failed")
    expect(reader.follow("sim cluster"), " 0 violations")


TESTS = [
    Test(simulator, "manual", [PAGE]),
    Test(simulations, "manual", ["docs/internals/simulations.md"]),
]

OTHERS: list[Other] = []
