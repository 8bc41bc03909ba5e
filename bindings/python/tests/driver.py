"""The driver for the suite of all clients: `bindings/README.md` has its commands. It is a caller only."""

from __future__ import annotations

import http.client
import sys
import time

from mandoline_sharding import Clerk, Generation, NoTask, grouped_slice_key, slice_key

#: Longer than anything here takes on a busy machine.
PATIENCE = 60.0


def send(clerk: Clerk, method: str, key: bytes) -> str:
    """Follows refusals with the clerk's calls, as an application does. The package has no HTTP client."""
    deadline = time.monotonic() + PATIENCE
    has_broken = False
    while time.monotonic() < deadline:
        target = clerk.route(key)
        connection = http.client.HTTPConnection(target.address, timeout=PATIENCE)
        try:
            connection.request(method, f"/{key.hex()}")
            response = connection.getresponse()
            body = response.read().decode()
        except ConnectionRefusedError:
            time.sleep(0.01)  # The task may come back, or another one may get the key.
            continue
        except OSError as error:
            if has_broken or not target.is_idempotent(method):
                return f"error {error}"
            has_broken = True
            time.sleep(0.08)  # A dying process accepts connections for a moment.
            continue
        finally:
            connection.close()
        told = response.getheader("mandoline-generation")
        if response.status not in (421, 503) or told is None:
            return f"{response.status} {body}"
        if response.getheader("mandoline-transit"):
            clerk.wait_moved(key, told, PATIENCE)
        elif Generation.parse(told) > target.generation:
            clerk.wait_for(told, PATIENCE)
        else:
            time.sleep(0.01)  # The task lags.
    return "error no task accepts the request"


def decode(word: str) -> bytes:
    return bytes.fromhex(word.strip("-"))


def answer(clerk: Clerk, words: list[str]) -> str:
    match words:
        case ["route", key]:
            try:
                return clerk.route(decode(key)).address
            except NoTask:
                return "none"
        case ["hash", key]:
            return f"{slice_key(decode(key)):016x}"
        case ["group", group, member]:
            return f"{grouped_slice_key(decode(group), decode(member)):016x}"
        case ["generation"]:
            return str(clerk.generation or "none")
        case ["send", method, key]:
            return send(clerk, method, decode(key))
        case _:
            return f"error unknown command {words}"


def main(job: str, sources: str) -> None:
    clerk = Clerk(job, sources)
    for line in sys.stdin:
        print(answer(clerk, line.split()), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
