"""Talks to a picker without Envoy: its probes, and messages that Envoy cannot be made to send."""

import runpy
import subprocess
import sys
import tempfile
from typing import Any, NamedTuple

import grpc
from harness import REPOSITORY, fetch
from servers import DEADLINE

PROCESSOR = "envoy.service.ext_proc.v3.ExternalProcessor"


def compile_schema(name: str) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        options = [f"--proto_path={REPOSITORY / 'proto/external'}", f"--python_out={folder}"]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, f"{name}.proto"], check=True)
        return runpy.run_path(f"{folder}/{name}_pb2.py")


SCHEMA = compile_schema("envoy_ext_proc") | compile_schema("grpc_health")


def connect(port: int) -> grpc.Channel:
    return grpc.insecure_channel(f"127.0.0.1:{port}", options=[("grpc.enable_http_proxy", 0)])


def head(headers: dict[str, str], is_end: bool = False) -> dict[str, object]:
    """Uses `value`, since the cases with Envoy cover `raw_value`."""
    return {"headers": {"headers": [{"key": k, "value": v} for k, v in headers.items()]}, "end_of_stream": is_end}


def piece(body: bytes, is_end: bool = False) -> dict[str, object]:
    return {"body": body, "end_of_stream": is_end}


def kinds(answers: list[Any]) -> list[str]:
    return [answer.WhichOneof("response") for answer in answers]


def echoed(answers: list[Any], kind: str) -> list[tuple[bytes, bool]]:
    pieces = [getattr(it, kind).response.body_mutation.streamed_response for it in answers if it.HasField(kind)]
    return [(one.body, one.end_of_stream) for one in pieces]


class Picker(NamedTuple):
    port: int
    token: str

    def play(self, *messages: dict[str, object]) -> list[Any]:
        """Sends the messages on one stream, and returns all answers."""
        requests = [SCHEMA["ProcessingRequest"](**message).SerializeToString() for message in messages]
        with connect(self.port) as channel:
            process: Any = channel.stream_stream(f"/{PROCESSOR}/Process")
            answers = process(iter(requests), timeout=DEADLINE, metadata=[("authorization", f"Bearer {self.token}")])
            return [SCHEMA["ProcessingResponse"].FromString(answer) for answer in answers]

    def health(self, service: str) -> str:
        """Asks without a token, as the probes of Kubernetes do."""
        request = SCHEMA["HealthCheckRequest"](service=service).SerializeToString()
        with connect(self.port) as channel:
            check: Any = channel.unary_unary("/grpc.health.v1.Health/Check")
            try:
                response = SCHEMA["HealthCheckResponse"].FromString(check(request, timeout=DEADLINE))
            except grpc.RpcError as error:
                return error.code().name
            return str(SCHEMA["ServingStatus"].Name(response.status))

    def metric(self, name: str) -> float:
        lines = (fetch(self.port, "/metrics", DEADLINE) or "").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"mandoline_picker_{name} "))
