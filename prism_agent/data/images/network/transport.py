"""Sends HTTP requests only to servers that the address policy allows, also after redirects.

This module uses no `httpx2.Client`. A client would read the whole body of a redirect into memory,
keep the cookies of registries, and log signed URLs.
"""

import contextlib
import socket
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, TypeAlias

import httpcore2
import httpx2

from prism_agent.data.images.network.connector import Connector
from prism_contract.limits import MIB

_PORTS: Final = {"http": 80, "https": 443}
_HEADERS: Final = {"User-Agent": "prism", "Accept-Encoding": "identity", "Connection": "close"}
#: Redirects that a request follows.
_REDIRECTS_MAX: Final = 10
#: Each chunk of a body has a high overhead in Python, so small chunks would slow down pulls.
_PART_BYTES: Final = 1 * MIB
#: A stream is a function that starts it, because a redirect or a login needs it again.
Body: TypeAlias = bytes | Callable[[], Iterator[bytes]] | None


class _Stream(httpcore2.NetworkStream):
    """A connected socket. Its errors stay `OSError`s."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self.has_ended = False

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        connection = self._connection
        parts = [connection.recv(max_bytes)]
        timeout_s = connection.gettimeout()
        self.has_ended = not parts[0]
        # TLS returns 16 KiB at a time. Read all data that has arrived, even if the connection broke
        # after it.
        connection.setblocking(False)
        with contextlib.suppress(OSError):
            while parts[-1] and (max_bytes := max_bytes - len(parts[-1])):
                parts.append(connection.recv(max_bytes))
        connection.settimeout(timeout_s)
        return b"".join(parts)

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        try:
            self._connection.sendall(buffer)
        except (ConnectionError, ssl.SSLEOFError):
            # A server can refuse an upload before its end. After this error, httpcore2 reads why.
            raise httpcore2.WriteError from None

    def close(self) -> None:
        self._connection.close()


@dataclass(frozen=True, slots=True)
class Transport:
    """Sends each request on a new connection. Methods block, and can run in any thread.

    Attributes:
        connector: Opens the connections.
        context: Settings for TLS.
        timeout_s: Time after which a silent server counts as unreachable.
        on_open: Called with the socket of each new connection.
    """

    connector: Connector
    context: ssl.SSLContext
    timeout_s: float
    on_open: Callable[[socket.socket], None]

    @contextlib.contextmanager
    def open(
        self,
        method: str,
        url: str,
        headers: dict[str, str],
        content: Body = None,
        *,
        follows: bool = True,
    ) -> Iterator[httpx2.Response]:
        """Send a request, and return the response. With `follows`, it follows redirects.

        Read the body with `iter_raw`. Other methods would decompress it, whatever its size.

        Raises:
            ImageDeniedError: The address policy denies one of the servers.
            OSError: A connection fails.
            ValueError: A URL or a response is not valid.
        """

        def request_to(target: httpx2.URL | str) -> httpx2.Request:
            body = content() if callable(content) else content
            return httpx2.Request(method, target, headers=_HEADERS | headers, content=body)

        try:
            request = first = request_to(url)
            for redirects_left in range(_REDIRECTS_MAX if follows else 0, -1, -1):
                with self._exchange(request) as response:
                    if request is not first:
                        # Ignore an authentication challenge after a redirect: only the registry may
                        # choose the token server, which gets the password.
                        response.headers.pop("WWW-Authenticate", None)
                    # The other redirects would turn a write into a GET, which stores nothing.
                    keeps_method = method in ("GET", "HEAD") or response.status_code in (307, 308)
                    if not (redirects_left and response.has_redirect_location and keeps_method):
                        yield response
                        return
                target = request.url.join(response.headers["Location"])
                if (target.scheme, target.netloc) != (first.url.scheme, first.url.netloc):
                    # Registries redirect to storage services, which must not get the credentials.
                    headers = {it: headers[it] for it in headers if it.lower() != "authorization"}
                request = request_to(target)
        except (httpx2.InvalidURL, httpcore2.ProtocolError) as error:
            raise ValueError(str(error)) from None

    @contextlib.contextmanager
    def _exchange(self, request: httpx2.Request) -> Iterator[httpx2.Response]:
        url = request.url
        if url.scheme not in _PORTS or not 0 < (port := url.port or _PORTS[url.scheme]) < 65536:
            raise ValueError("a URL has an unknown scheme or an invalid port")
        host = url.raw_host.decode()
        is_plain = url.scheme == "http"
        with contextlib.ExitStack() as stack:
            opened = stack.enter_context(self.connector.connect(host, port, plain_http=is_plain))
            opened.settimeout(self.timeout_s)
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not is_plain:
                opened = stack.enter_context(self.context.wrap_socket(opened, server_hostname=host))
            self.on_open(opened)
            stream = _Stream(opened)
            target = httpcore2.URL(
                scheme=url.raw_scheme, host=url.raw_host, port=port, target=url.raw_path
            )
            connection = httpcore2.HTTP11Connection(target.origin, stream)
            sent = httpcore2.Request(
                request.method, target, headers=request.headers.raw, content=request.stream
            )
            try:
                answer = stack.enter_context(contextlib.closing(connection.handle_request(sent)))
                connection.READ_NUM_BYTES = _PART_BYTES
                yield httpx2.Response(
                    answer.status,
                    headers=answer.headers,
                    content=answer.iter_stream(),
                    request=request,
                )
            except httpcore2.RemoteProtocolError:
                if stream.has_ended:
                    raise ConnectionResetError from None
                raise
