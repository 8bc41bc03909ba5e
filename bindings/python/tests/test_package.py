"""Tests the forms of a clerk's addresses."""

from __future__ import annotations

import socket
import unittest

import mandoline_sharding


class Package(unittest.TestCase):
    def test_addresses_may_be_one_text(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            clerk = mandoline_sharding.Clerk("kv", address, peers=address)
            self.assertEqual(clerk.job, "kv")


if __name__ == "__main__":
    unittest.main()
