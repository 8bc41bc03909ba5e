"""Steps that several guides share."""

from markdown import blocks
from reader import Reader, expect


def start_dev(reader: Reader, command: str = "mandoline dev") -> None:
    reader.run(f"{command.strip().partition('#')[0]} >../dev &")
    reader.run("until grep -qs 'is ready' ../dev; do kill -0 $!; sleep .2; done")


def expect_greeting(output: str) -> None:
    """The value comes back from the task that stored it."""
    expect(output, r"^mandoline-task: (kv-\d)$", "^HTTP/1.1 200", r"^mandoline-task: \1$", "^hello")


def expect_read_only(reader: Reader, key: str, count: int) -> None:
    """A GET must not count, because the proxy may repeat it."""
    expect(reader.run(f"curl -fsS 127.0.0.1:8080/{key}"), f"^{count}$")


def save_counter(reader: Reader) -> None:
    (counter,) = (block for block in blocks("docs/hook.md") if block.text.startswith("// counter.mjs"))
    (reader.folder / "counter.mjs").write_text(counter.text)
