"""Watches a job by server-sent events: `events.py HOST:PORT JOB`. Prints each event as one line, after its arrival time.

It runs as a process of its own, so that the gRPC client's work cannot delay its clock readings.
"""

import os
import sys
import time
from http.client import HTTPConnection


def main(address: str, job: str) -> None:
    # The server sends a comment after 4 s of silence.
    connection = HTTPConnection(address, timeout=60)
    headers = {"authorization": f"Bearer {os.environ['MANDOLINE_TOKEN']}"}
    connection.request("GET", f"/api/v1/jobs/{job}/watch", headers=headers)
    response = connection.getresponse()
    assert response.status == 200, response.read()
    data: list[bytes] = []
    for line in response:
        if line.startswith(b"data:"):
            data.append(line.removeprefix(b"data:").strip())
        elif line == b"\n" and data:
            print(time.monotonic(), b"".join(data).decode(), flush=True)
            data = []


if __name__ == "__main__":
    main(*sys.argv[1:])
