"""Writes the images of examples/chat as `docker save` would, without Docker."""

import hashlib
import io
import json
import tarfile
from pathlib import Path

from harness import REPOSITORY

CHAT = (REPOSITORY / "examples/chat/server.py").read_text()
SERVERS = {
    "1": CHAT,
    "2": CHAT.replace("FastAPI()", "FastAPI(version='2')"),
    "crashing": "import a_missing_package",
    "refusing": CHAT.replace("Literal[1] = 1", "Literal[2] = 2"),
}
# Kubernetes keeps the namespaces of each pod open by a process that does nothing.
PAUSE = ["/usr/bin/python3", "-Sc", "import _signal; _signal.pause()"]


def chat_images(python: Path, program: Path) -> bytes:
    files: dict[str, bytes] = {}

    def add(content: bytes) -> str:
        digest = hashlib.sha256(content).hexdigest()
        files[digest] = content
        return digest

    def image(name: str, layers: list[str], settings: dict[str, object]) -> dict[str, object]:
        root = {"type": "layers", "diff_ids": [f"sha256:{layer}" for layer in layers]}
        config = json.dumps({"architecture": "amd64", "os": "linux", "config": settings, "rootfs": root})
        return {"RepoTags": [f"registry.example/{name}"], "Config": add(config.encode()), "Layers": layers}

    base = [add(python.read_bytes()), add(archive({"mandoline": program.read_bytes()}))]
    manifest = [image("pause:1", base, {"Entrypoint": PAUSE})]
    for tag, source in SERVERS.items():
        layer = add(archive({"server.py": source.encode()}))
        manifest.append(image(f"chat:{tag}", [*base, layer], {"Env": ["PATH=/usr/bin"]}))
    return archive(files | {"manifest.json": json.dumps(manifest).encode()})


def archive(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()
