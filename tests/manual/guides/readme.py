"""What a reader does in the README, and what the text promises."""

from common_steps import expect_greeting, start_dev
from reader import Reader, expect
from test_kinds import Other, Test


def readme(reader: Reader) -> None:
    # Cargo would build the program again, with other features than the tests have.
    reader.run("mkdir -p target/debug; ln -s $(command -v mandoline) target/debug")
    start_dev(reader, reader.take("cargo run -- ").text.replace("cargo run --", "target/debug/mandoline"))
    output = reader.follow("curl")
    expect_greeting(output)
    expect(output, r"^mandoline-task: (kv-\d)$", r"^task +\1 ")
    expect(reader.run("curl -fsS http://127.0.0.1:7400/ui/"), "<html")
    reader.run("kill -INT $!; wait $!")

    expect(reader.follow("assigner --init"), "job kv is at version 1")
    expect(reader.follow("mandoline proxy"), "^HTTP/1.1 20", r"^mandoline-task: kv-\d$", "^n1 ")
    assert not reader.run("jobs -pr")

    expect(reader.follow("sim balance"), "^Round 21", r"task-\d stopped", "^With Mandoline", "^On the ring")
    expect((reader.folder / "report.html").read_text(), "<html")


TESTS = [
    Test(readme, "manual", ["README.md"]),
]

OTHERS = [
    Other("README.md", "cargo test --workspace", ".ci/steps/tests"),
    Other("README.md", "// examples/backhaul.rs", "tests/examples/backhaul.rs"),
    # That test starts the same example, and `tests/program/carts` runs the same code under `dev`.
    Other("README.md", "--example backhaul", "tests/examples/backhaul.rs", by='example("backhaul"'),
]
