"""Runs the Python interceptor of docs/client-protocols.md, as printed, in real calls to a server of grpcio."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import xxhash
from client import connect
from cluster import DEADLINE

DOCS = Path(__file__).resolve().parents[2] / "docs"


def documented_interceptor() -> str:
    [code] = re.findall(r"```python\n(.*?)```", (DOCS / "client-protocols.md").read_text(), re.DOTALL)
    names: dict[str, Any] = {"grpc": grpc, "xxhash": xxhash}
    exec(code, names)  # noqa: S102
    vectors = json.loads((DOCS / "key-vectors.json").read_text())["keys"]
    keys = {bytes.fromhex(vector["key"]).decode("latin-1"): vector["slice_key"] for vector in vectors}
    # gRPC allows only printable ASCII in a text header.
    keys = {key: expected for key, expected in keys.items() if key.isascii() and key.isprintable()}
    assert keys, "no key vector fits into a header"

    handler = grpc.method_handlers_generic_handler("Test", {"Echo": grpc.unary_unary_rpc_method_handler(echo_headers)})
    server = grpc.server(ThreadPoolExecutor(1), [handler])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with grpc.intercept_channel(connect(f"127.0.0.1:{port}"), names["SliceKey"]()) as channel:
            call: Any = channel.unary_unary("/Test/Echo")
            for key, expected in keys.items():
                headers = json.loads(call(b"", DEADLINE, [("user", key)], wait_for_ready=True))
                assert headers == [["user", key], ["slice-key", expected]], headers
            try:
                call(b"", DEADLINE)
            except ValueError:
                return f"{len(keys)} key vectors; a call without a key is refused"
            raise AssertionError("a call without a key was sent")
    finally:
        server.stop(None).wait()


def echo_headers(_: bytes, context: grpc.ServicerContext) -> bytes:
    return json.dumps([header for header in context.invocation_metadata() if header[0] != "user-agent"]).encode()
