"""Writes the images of server.py as `docker save` would, without Docker."""

import hashlib
import io
import json
import tarfile
from pathlib import Path

# The format of sessions, by the image's tag.
FORMATS = {"1": "1", "2": "1", "refusing": "2", "crashing": "no number"}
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

    own = {"mandoline": program.read_bytes(), "server.py": Path(__file__).with_name("server.py").read_bytes()}
    layers = [add(python.read_bytes()), add(archive(own))]
    manifest = [image("pause:1", layers, {"Entrypoint": PAUSE})]
    for tag, number in FORMATS.items():
        manifest.append(image(f"chat:{tag}", layers, {"Env": ["PATH=/usr/bin", f"TAG={tag}", f"FORMAT={number}"]}))
    return archive(files | {"manifest.json": json.dumps(manifest).encode()})


def archive(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()
