"""Counters over gRPC, with the three handlers at a second port: `grpc_counters.py PORT HOOK_PORT`."""

import json
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import unquote

import grpc


@dataclass
class Counter:
    mark: str = "none"
    count: int = 0


counters: dict[str, Counter] = {}


class Hook(BaseHTTPRequestHandler):
    def answer(self) -> None:
        if self.headers["mandoline-hook"] != "1":
            self.send_error(403)
            return
        key = unquote(self.path.partition("?key=")[2])
        sent = self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.command == "PUT":
            counters[key] = Counter(self.headers["mandoline-mark"], int(sent or 0))
        elif self.command == "POST":
            for leaving in json.loads(sent)["keys"]:
                counters.pop(leaving, None)

        counter = counters.get(key)
        body = b"%d" % counter.count if counter and counter.count and self.command == "GET" else b""
        self.send_response_only(200 if body else 204)
        self.send_header("content-length", str(len(body)))
        if counter:
            self.send_header("mandoline-mark", counter.mark)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = answer


def count(_: bytes, context: grpc.ServicerContext) -> bytes:
    counter = counters.get(str(dict(context.invocation_metadata())["mandoline-gate-key"]), Counter())
    context.send_initial_metadata((("mandoline-mark", counter.mark),))
    counter.count += 1
    return b"%d" % counter.count


def count_in_stream(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
    yield count(request, context)


def refuse(_: bytes, context: grpc.ServicerContext) -> bytes:
    context.abort(grpc.StatusCode.NOT_FOUND, "there is no such thing")


methods: dict[str, "grpc.RpcMethodHandler[bytes, bytes]"] = {
    "Count": grpc.unary_unary_rpc_method_handler(count),
    "Watch": grpc.unary_stream_rpc_method_handler(count_in_stream),
    "Refuse": grpc.unary_unary_rpc_method_handler(refuse),
    "Unmarked": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
}
threading.Thread(target=HTTPServer(("127.0.0.1", int(sys.argv[2])), Hook).serve_forever, daemon=True).start()
server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("test.Test", methods)])
server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
server.start()
server.wait_for_termination()
