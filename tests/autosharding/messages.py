"""The classes of autosharding.proto. An import generates them with grpcio-tools."""

import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

with tempfile.TemporaryDirectory() as folder:
    options = [f"--proto_path={Path(__file__).resolve().parent}", f"--python_out={folder}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, "autosharding.proto"], check=True)
    generated = runpy.run_path(f"{folder}/autosharding_pb2.py")

Request = generated["WatchShardingAssignmentRequest"]
Response = generated["WatchShardingAssignmentResponse"]
Chunk = generated["AssignmentChunk"]
