"""One view of a request, whether it comes by ASGI or by WSGI."""

from collections.abc import MutableMapping
from typing import Any, Protocol
from urllib.parse import quote, unquote

KEY_HEADER = "mandoline-gate-key"

# An ASGI scope or a WSGI environ.
Fields = MutableMapping[str, Any]


class HasScope(Protocol):
    @property
    def scope(self) -> Any: ...


class HasEnviron(Protocol):
    @property
    def environ(self) -> Any: ...


# A scope, an environ, or the request or WebSocket of a framework that has one of them.
Request = HasScope | HasEnviron | Fields


def key_of(request: Request) -> str:
    """Returns a request's key as the gate spells it. State under any other text would not move."""
    return Call(request).key()


class Call:
    """The head of a request. Each character of its texts stands for one byte, as in WSGI."""

    def __init__(self, request: Request) -> None:
        fields = getattr(request, "scope", None) or getattr(request, "environ", request)
        if not isinstance(fields, MutableMapping):
            raise TypeError("pass the request, its ASGI scope or its WSGI environ, and not a key")
        self.fields: Fields = fields
        self._is_wsgi = "REQUEST_METHOD" in fields

    def key(self) -> str:
        key = self.header(KEY_HEADER)
        if key is None:
            raise LookupError(f"no header {KEY_HEADER}: call through a gate, with a key of up to 1,024 bytes")
        return unquote(key)

    def header(self, name: str) -> str | None:
        """Joins the values of a repeated header. The name must be in lower case."""
        if self._is_wsgi:
            return self.fields.get(f"HTTP_{name.upper().replace('-', '_')}")
        wanted = name.encode()
        values = [value.decode("latin-1") for found, value in self.fields.get("headers", ()) if found == wanted]
        return ("; " if name == "cookie" else ", ").join(values) if values else None

    def method(self) -> str:
        return str(self.fields["REQUEST_METHOD"] if self._is_wsgi else self.fields.get("method", "GET"))

    def path(self) -> str:
        """Returns the path without its percent-encoding."""
        if self._is_wsgi:
            return f"{self.fields.get('SCRIPT_NAME', '')}{self.fields.get('PATH_INFO', '')}"
        return str(self.fields["path"].encode().decode("latin-1"))

    def query(self) -> str:
        if self._is_wsgi:
            return str(self.fields.get("QUERY_STRING", ""))
        return str(self.fields.get("query_string", b"").decode("latin-1"))

    def target(self) -> str:
        """Returns the path and the query as the caller has spelt them, if the server keeps that spelling."""
        if raw_target := self.fields.get("RAW_URI") or self.fields.get("REQUEST_URI"):
            return str(raw_target)
        raw_path = self.fields.get("raw_path")
        path = raw_path.decode("latin-1") if raw_path else quote(self.path(), encoding="latin-1")
        return f"{path}?{self.query()}" if self.query() else path
