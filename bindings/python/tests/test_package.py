"""Tests the package's two names, and the forms of a clerk's addresses."""

from __future__ import annotations

import importlib
import pickle
import socket
import unittest

import mandoline.aio
import mandoline_sharding


class Package(unittest.TestCase):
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
