"""What a reader does in the guides to the library and the store, and what the text promises."""

import tomllib

from markdown import ROOT
from reader import Reader, expect
from test_kinds import Other, Test

PROGRAM = "docs/in-your-program.md"


def in_your_program(reader: Reader) -> None:
    expect(reader.follow("job apply"), "job hello is at version 1")


def testing(reader: Reader) -> None:
    wanted = tomllib.loads(reader.take("[dev-dependencies]").text)["dev-dependencies"]["mandoline"]
    manifest = tomllib.loads((ROOT / wanted["path"].removeprefix("../mandoline/") / "Cargo.toml").read_text())
    assert manifest["package"]["name"] == "mandoline", wanted
    assert set(wanted["features"]) <= set(manifest["features"]), wanted


TESTS = [
    Test(in_your_program, "manual", ["docs/in-your-program.md"]),
    Test(testing, "manual", ["docs/testing.md"]),
]

OTHERS = [
    # The step `library`.
    Other(PROGRAM, "# Cargo.toml", "tests/program/build"),
    Other(PROGRAM, "src/main.rs", "tests/program/build"),
    Other(PROGRAM, "cargo build", "tests/program/carts"),
    Other(PROGRAM, "$ curl -d apples", "tests/program/carts"),
    Other(PROGRAM, "let cart = carts.entry(", "tests/program/snippets.rs"),
    Other(PROGRAM, "reqwest = ", "tests/program/build"),
    Other(PROGRAM, "src/bin/task.rs", "tests/program/build"),
    Other(PROGRAM, "src/bin/caller.rs", "tests/program/build"),
    Other(PROGRAM, "$ cargo run --bin task", "tests/program/run"),
    Other(PROGRAM, "hyper-util = ", "tests/program/build"),
    Other(PROGRAM, "use axum::{body::Body, http::Request};", "tests/program/snippets.rs"),
    Other(PROGRAM, 'Clerk::builder("kv")', "tests/program/snippets.rs"),
    Other(PROGRAM, "let target = clerk.route(", "tests/program/snippets.rs"),
    Other(PROGRAM, "let guard = slicelet.acquire(", "tests/program/snippets.rs"),
    # A test of the library's documentation.
    Other("docs/state-transfer.md", "impl State", "router-lib/src/transfer/mod.rs", by='state-transfer.md")]'),
]
