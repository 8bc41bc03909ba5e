"""Tests that the names and arguments of released commits still work: see tests/released/README.md.

Commit 0e6fa17 calls the package `mandoline`, and 45b1b9f7 also calls it `mandoline_sharding`.
"""

from __future__ import annotations

import importlib
import inspect
import pickle
import socket
import unittest
from pathlib import Path
from typing import Any

import mandoline.aio
import mandoline_sharding

KEPT = Path(__file__).parents[3] / "tests" / "released"


class Released(unittest.TestCase):
    def test_every_name_is_there_and_takes_what_it_took(self) -> None:
        first = (KEPT / "python.txt").read_text()
        renamed = first.replace("\nmandoline.", "\nmandoline_sharding.")
        added = "".join(file.read_text() for file in KEPT.glob("*/python.txt"))
        for line in (first + renamed + added).splitlines():
            if not line.startswith("#"):
                with self.subTest(line):
                    self.check(line)

    def check(self, line: str) -> None:
        path, _, arguments = line.rstrip(")").partition("(")
        package = path.partition(".")[0]
        module = f"{package}.aio" if path.startswith(f"{package}.aio.") else package
        found: Any = importlib.import_module(module)
        for name in path[len(module) + 1 :].split("."):
            found = getattr(found, name)
        if "(" not in line:
            return
        signature = inspect.signature(found)
        taken = [argument for argument in arguments.split(", ") if argument]
        by_place = [argument.rstrip("=") for argument in taken if not argument.startswith("*")]
        # Methods are read from the class, so their first argument is `self`.
        there = [name for name in signature.parameters if name != "self"]
        self.assertEqual(by_place, there[: len(by_place)])
        itself = [None] * ("self" in signature.parameters)
        needed: dict[str, Any] = {name: None for name in taken if not name.startswith("*") and not name.endswith("=")}
        signature.bind(*itself, **needed)
        signature.bind(*itself, **needed, **{name.strip("*="): None for name in taken if name.endswith("=")})

    def test_addresses_may_be_one_text(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            clerk = mandoline_sharding.Clerk("kv", address, peers=address)
            self.assertEqual(clerk.job, "kv")

    def test_both_names_of_the_package_give_the_same_classes(self) -> None:
        self.assertIs(mandoline.aio.Clerk, mandoline_sharding.aio.Clerk)
        self.assertIs(importlib.import_module("mandoline._mandoline"), mandoline_sharding._mandoline)
        with self.assertRaises(mandoline.ConfigError):
            mandoline_sharding.Clerk("", "h:1")
        # As the former package wrote it.
        stored = b"cmandoline._errors\nTimedOut\n(Vlate\ntR."
        self.assertIsInstance(pickle.loads(stored), mandoline_sharding.TimedOut)


if __name__ == "__main__":
    unittest.main()
