"""A client of the API server that tests/kubernetes/api-server starts."""

import json
import ssl
import urllib.request
from pathlib import Path
from typing import Any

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
