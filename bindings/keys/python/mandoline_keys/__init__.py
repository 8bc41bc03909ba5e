"""Keeps one value for each key, and answers the calls of a Mandoline gate with `--hook /_keys`.

It works with any ASGI or WSGI framework, such as FastAPI, Flask or Django.
"""

from ._asgi import App, Message, Receive, Send
from ._call import Request, key_of
from ._hook import BODY_MAX_BYTES
from ._keys import Keys
from ._request_log import RequestError

__all__ = ["BODY_MAX_BYTES", "App", "Keys", "Message", "Receive", "Request", "RequestError", "Send", "key_of"]
