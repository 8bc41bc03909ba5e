"""A gRPC server, with its hook at a second port: `grpc_server.py PORT HOOK_PORT`."""

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

import grpc


class Hook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        if self.headers["mandoline-hook"] != "1":
            self.send_error(403)
            return
        print("hook", self.rfile.read(int(self.headers["content-length"])).decode(), flush=True)
        self.send_response(204)
        self.end_headers()


def wait(_: bytes, context: grpc.ServicerContext) -> bytes:
    """Works until the call is cancelled."""
    ended = threading.Event()
    context.add_callback(ended.set)
    print("call began", flush=True)
    ended.wait()
    print("call was cancelled", flush=True)
    return b""


def watch(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
    """Sends the request back, unless it is empty. Until then the stream has no head."""
    if request:
        yield request
    wait(request, context)


methods: dict[str, "grpc.RpcMethodHandler[bytes, bytes]"] = {
    "Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
    "Wait": grpc.unary_unary_rpc_method_handler(wait),
    "Watch": grpc.unary_stream_rpc_method_handler(watch),
}
threading.Thread(target=HTTPServer(("127.0.0.1", int(sys.argv[2])), Hook).serve_forever, daemon=True).start()
server = grpc.server(ThreadPoolExecutor(300), [grpc.method_handlers_generic_handler("test.Test", methods)])
server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
server.start()
server.wait_for_termination()
