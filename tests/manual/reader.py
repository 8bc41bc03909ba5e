"""A reader of the manual, with one terminal in an empty folder."""

import os
import re
import signal
import subprocess
from pathlib import Path

from markdown import Block

# Waits for a port to open, and for an answer other than 503.
ASK = "curl -fsS --retry 30 --retry-connrefused"
FILE_NAME = re.compile(r"(?:#|//) ([\w-]+\.\w+)\n")


def expect(text: str, *patterns: str) -> None:
    """Fails unless the text has these regular expressions, in this order."""
    assert re.search("(?s:.*)".join(patterns), text, re.MULTILINE), f"expected {list(patterns)} in:\n{text}"


class Reader:
    def __init__(self, folder: Path) -> None:
        self.folder = folder / "empty"
        self.folder.mkdir()
        self.script, self.output, self.log = folder / "script", folder / "output", folder / "log"
        self.unread: list[Block] = []
        with self.log.open("w") as log:
            self.shell = subprocess.Popen(
                ["bash", "-eu"],
                cwd=self.folder,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        self.run("""trap 'echo "exit code $?: $BASH_COMMAND" >&2' ERR""")

    def open(self, blocks: list[Block]) -> None:
        self.unread += blocks

    def follow(self, words: str) -> str:
        """Runs the next block, or saves it if it names a file. Returns the output."""
        block = self.take(words)
        if block.language == "sh":
            return self.run(block.text)
        name = FILE_NAME.match(block.text)
        assert name, f"{block}: the first line names no file"
        (self.folder / name[1]).write_text(block.text)
        return ""

    def take(self, words: str) -> Block:
        """Returns the next block, which must have these words."""
        assert self.unread, f"no block is left for {words!r}"
        block = self.unread.pop(0)
        assert words in block.text, f"{block}: the test expects a block with {words!r} here"
        return block

    def run(self, commands: str) -> str:
        """Returns the output, and fails if a command does. Variables and background jobs stay for later commands."""
        assert self.shell.stdin and self.shell.stdout
        self.script.write_text(commands)
        # Background jobs of earlier commands keep the old file.
        self.output.unlink(missing_ok=True)
        print(f"source '{self.script}' </dev/null >'{self.output}'; echo", file=self.shell.stdin, flush=True)
        assert self.shell.stdout.readline(), "a command has failed"
        return self.output.read_text()

    def wait_until(self, condition: str) -> None:
        self.run(f"until {condition}; do sleep .2; done")

    def finish(self) -> None:
        assert not self.unread, f"nobody runs these blocks: {', '.join(map(str, self.unread))}"
        jobs = self.run("jobs")
        assert not re.search(r"^\S+ +(?!Running|Done)\w", jobs, re.MULTILINE), f"a background job has failed:\n{jobs}"

    def report(self) -> str:
        files = {"the last commands": self.script, "their output": self.output, "standard error": self.log}
        return "".join(f"-- {title}\n{file.read_text()[-3000:]}\n" for title, file in files.items())

    def close(self) -> None:
        os.killpg(self.shell.pid, signal.SIGKILL)
