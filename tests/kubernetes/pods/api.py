"""Starts the API server and its controllers, and calls it."""

import json
import ssl
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from harness import REPOSITORY

Object = dict[str, Any]


class Api:
    def __init__(self, address: str, folder: Path) -> None:
        self.address = address
        self.token = (folder / "token").read_text()
        self.tls = ssl.create_default_context(cafile=folder / "ca.pem")
        # From Python 3.13 on, the default demands extensions that test certificates may lack.
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def call(self, method: str, namespace: str, path: str, body: Object | None = None) -> Object:
        """Calls the core API. Raises HTTPError for a refusal."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = urllib.request.Request(
            f"{self.address}/api/v1/namespaces/{namespace}/{path}",
            None if body is None else json.dumps(body).encode(),
            {"Authorization": f"Bearer {self.token}", "Content-Type": kind},
            method=method,
        )
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls)
        )
        with opener.open(request) as response:
            answer: Object = json.load(response)
        return answer


def start_control_plane(folder: Path, controllers: str) -> Api:
    """Its processes end with this one, which is the first of their process namespace."""
    server = subprocess.Popen([REPOSITORY / "tests/kubernetes/api-server", folder], stdout=subprocess.PIPE, text=True)
    assert server.stdout
    address = server.stdout.readline().strip()
    assert address, "the API server has not started"
    options = [
        f"--kubeconfig={folder}/kubeconfig",
        f"--controllers={controllers}",
        "--leader-elect=false",
        "--secure-port=0",
    ]
    with (folder / "controllers.log").open("wb") as log:
        subprocess.Popen(["kube-controller-manager", *options], stderr=log)
    return Api(address, folder)
