"""The namespaces in which the tests and the benchmark run."""

import os
import subprocess
import sys

from harness import enter_namespaces
from postgres import create_template


def enter_sandbox() -> None:
    """Gives this script a network, mounts and processes of its own, so that nothing outlives it."""
    if os.getuid() != 0 or "MANDOLINE_POSTGRES" not in os.environ:
        sys.exit("run this as root, and set MANDOLINE_POSTGRES to the folder with PostgreSQL's `initdb`")
    enter_namespaces()
    os.environ.update(PATH=f"{os.environ['PATH']}:/usr/sbin", PYTHONDONTWRITEBYTECODE="1", no_proxy="*")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    create_template()
