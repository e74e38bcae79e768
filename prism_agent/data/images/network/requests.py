"""Sends HTTP requests only to servers that the operator's settings open, also after redirects."""

import socket
import ssl
import urllib.request
from collections.abc import Callable
from functools import partial
from http.client import HTTP_PORT, HTTPS_PORT, HTTPConnection, HTTPResponse
from typing import Any

from prism_agent.data.images.network.connector import Connector


class _Connection(HTTPConnection):
    """A connection that a `Connector` opens. Without a context, it has no TLS."""

    def __init__(
        self,
        connector: Connector,
        context: ssl.SSLContext | None,
        on_open: Callable[[socket.socket], None],
        host: str,
        *,
        timeout: float,
    ) -> None:
        self.default_port = HTTP_PORT if context is None else HTTPS_PORT
        super().__init__(host, timeout=timeout)
        self._connector = connector
        self._context = context
        self._on_open = on_open

    def connect(self) -> None:
        """Open the connection."""
        is_plain = self._context is None
        self.sock = self._connector.connect(self.host, self.port, plain_http=is_plain)
        self.sock.settimeout(self.timeout)
        if self._context is not None:
            self.sock = self._context.wrap_socket(self.sock, server_hostname=self.host)
        self._on_open(self.sock)


class _Handler(urllib.request.AbstractHTTPHandler):
    def __init__(
        self,
        connector: Connector,
        context: ssl.SSLContext,
        on_open: Callable[[socket.socket], None],
    ) -> None:
        super().__init__()
        self._on_open = on_open
        self._connector = connector
        self._context = context

    def http_open(self, request: urllib.request.Request) -> HTTPResponse:
        return self.do_open(partial(_Connection, self._connector, None, self._on_open), request)

    def https_open(self, request: urllib.request.Request) -> HTTPResponse:
        return self.do_open(
            partial(_Connection, self._connector, self._context, self._on_open), request
        )

    http_request = https_request = urllib.request.AbstractHTTPHandler.do_request_


class _Redirects(urllib.request.HTTPRedirectHandler):
    def http_error_302(self, req: Any, fp: Any, code: int, msg: str, headers: Any) -> Any:
        # The standard library would read the whole body into memory, however large it is.
        fp.close()
        return super().http_error_302(req, fp, code, msg, headers)

    http_error_301 = http_error_303 = http_error_307 = http_error_308 = http_error_302


def make_opener(
    connector: Connector, context: ssl.SSLContext, on_open: Callable[[socket.socket], None]
) -> urllib.request.OpenerDirector:
    """Return what sends requests.

    Args:
        connector: Opens the connections.
        context: Settings for TLS.
        on_open: Called with the socket of each new connection.
    """
    # `urllib.request.build_opener` would add more handlers, such as for files of this node.
    opener = urllib.request.OpenerDirector()
    for handler in (
        _Handler(connector, context, on_open),
        _Redirects(),
        urllib.request.HTTPErrorProcessor(),
        urllib.request.HTTPDefaultErrorHandler(),
        urllib.request.UnknownHandler(),
    ):
        opener.add_handler(handler)
    return opener
