"""What a reader does in the guides to the library, and what the text promises."""

import os
import re
import textwrap
import tomllib

from common_steps import start_dev
from markdown import ROOT, blocks
from reader import Reader, expect
from test_kinds import Other, Test

LIBRARY = "docs/library.md"
REFERENCE = "docs/library-reference.md"


def library(reader: Reader) -> None:
    check_test_dependency(reader.take("[dev-dependencies]").text)
    check_test_is_doctest(reader.take("#[tokio::test]").text)
    expect(reader.follow("job apply"), "job hello is at version 1")


def check_test_dependency(text: str) -> None:
    """Cargo refuses a crate whose source differs between the dependencies and the dev-dependencies."""
    wanted = tomllib.loads(text)["dev-dependencies"]["mandoline"]
    (project,) = (block.text for block in blocks(LIBRARY) if block.text.startswith("# Cargo.toml"))
    assert wanted["git"] == tomllib.loads(project)["dependencies"]["mandoline"]["git"], wanted

    manifest = tomllib.loads((ROOT / "router-lib/Cargo.toml").read_text())
    assert set(wanted["features"]) <= set(manifest["features"]), wanted


def check_test_is_doctest(text: str) -> None:
    """The feature `testing` would cost a further build of the library, so the page shows a doctest's code."""
    body = textwrap.dedent(text.partition("{\n")[2].partition("    Ok(())")[0])
    comments = re.sub(r"(?m)^ */// ?", "", (ROOT / "router-lib/src/testing/maps.rs").read_text())
    assert "assert_eq!" in body and body in comments, f"the example of `add_keyed` does not have:\n{body}"


def auction(reader: Reader) -> None:
    # The step has built the example.
    reader.take("cargo build --example auction")
    reader.run(f"ln -s '{os.environ.get('CARGO_TARGET_DIR', ROOT / 'target')}' target")
    start_dev(reader, reader.take("mandoline dev").text)
    expect(reader.follow("deposits"), '^"Accepted"$', '^"Accepted"$')

    reader.run("kill -KILL $(grep -oP 'runs as process \\K\\d+' ../dev)")
    reader.wait_until("""curl -fs $url/wallets/ann | grep -q '"balance":70'""")
    expect(reader.follow("wallets/ann"), '"holds":{}', r'"amount":30},"closed_at":\d+,"bids":1}')
    expect(reader.run("send $url/lists/open"), r"^\[]$")
    reader.wait_until("[ $(mandoline task list | grep -c ' serving ') = 3 ]")
    reader.run("kill -INT $!; wait $!")


TESTS = [
    Test(auction, "auction", ["docs/auction.md"]),
    Test(library, "manual", [LIBRARY]),
]

OTHERS = [
    # The step `library`.
    Other(LIBRARY, "# Cargo.toml", "tests/program/build"),
    Other(LIBRARY, "src/main.rs", "tests/program/build"),
    Other(LIBRARY, "--shuffle", "tests/program/carts", by="cargo build"),
    Other(LIBRARY, "$ curl -d apples", "tests/program/carts"),
    Other(LIBRARY, "src/bin/timers.rs", "tests/program/build"),
    Other(LIBRARY, "rm -f mandoline-dev.sqlite", "tests/program/timers"),
    Other(LIBRARY, "$ curl -X POST http://127.0.0.1:8080/timers/", "tests/program/timers"),
    Other(LIBRARY, "$ curl http://127.0.0.1:8080/timers/", "tests/program/timers"),
    Other(LIBRARY, "hyper-util = ", "tests/program/build"),
    Other(LIBRARY, "use axum::{body::Body, http::Request};", "tests/program/snippets.rs"),
    Other(LIBRARY, "reqwest = ", "tests/program/build"),
    Other(LIBRARY, "src/bin/task.rs", "tests/program/build"),
    Other(LIBRARY, "src/bin/caller.rs", "tests/program/build"),
    Other(LIBRARY, "$ cargo run --bin task", "tests/program/run"),
    Other(REFERENCE, "let cart = carts.entry(", "tests/program/snippets.rs"),
    Other(REFERENCE, 'Clerk::builder("kv")', "tests/program/snippets.rs"),
    Other(REFERENCE, "let target = clerk.route(", "tests/program/snippets.rs"),
    Other(REFERENCE, "let guard = slicelet.acquire(", "tests/program/snippets.rs"),
    # A test of the library's documentation.
    Other("docs/state-transfer.md", "impl State", "router-lib/src/transfer/mod.rs", by='state-transfer.md")]'),
]
