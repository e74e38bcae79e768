"""Reads and writes one repository of a container registry, by the OCI distribution API."""

import base64
import contextlib
import errno
import functools
import hashlib
import json
import logging
import os
import re
import socket
import ssl
import threading
import time
import urllib.parse
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

from prism_agent.data.images.credentials import IDENTITY_TOKEN, Credentials
from prism_agent.data.images.errors import (
    REGISTRIES_FILE,
    ImageDeniedError,
    ImageError,
    ImageUnusableError,
    RegistryError,
)
from prism_agent.data.images.manifests import MEDIA, Descriptor, digest_of
from prism_agent.data.images.network.connector import Connector
from prism_agent.data.images.network.retries import BusyError, Retries, parse_retry_after
from prism_agent.data.images.registries import Registries, RegistrySettings, is_loopback
from prism_contract.limits import MIB

if TYPE_CHECKING:
    from httpx2 import Response

    from prism_agent.data.images.network.transport import Body, Transport

logger = logging.getLogger(__name__)

#: Timeout for requests to a registry, unless the caller gives another one.
_TIMEOUT_S: Final = 60.0
#: The last request of an upload gets more time: before it answers, a registry can hash the whole
#: blob, and copy it within its storage. The time is this many timeouts, and more for a large blob.
_COMMIT_TIMEOUTS: Final = 5
#: The slowest hashing and copying that a push waits for: about 40 minutes for 10 GiB.
_COMMIT_BYTES_PER_S: Final = 4 * MIB
#: Registries accept manifests of up to 4 MiB.
MANIFEST_BYTES_MAX: Final = 4 * MIB
#: Default limit for a response that is read into memory, such as one with a token.
_RESPONSE_BYTES_MAX: Final = 1 * MIB
_MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
_DOCKER: Final = "application/vnd.docker.distribution.manifest"
_ACCEPTED_MANIFEST_TYPES: Final = (
    f"{_MANIFEST}, {MEDIA}.index.v1+json, {_DOCKER}.v2+json, {_DOCKER}.list.v2+json"
)
_OCTET_STREAM: Final = "application/octet-stream"
#: The delay that an error suggests if its cause may be temporary.
_RETRY_S: Final = 1.0
#: CA certificates are reloaded after this time. A reload takes 30 ms.
_CA_RELOAD_S: Final = 60.0
#: The word boundary prevents quadratic backtracking on a long word.
_CHALLENGE: Final = re.compile(r'\b(\w+)="([^"]*)"')


class _Answer(NamedTuple):
    """A successful response.

    Attributes:
        location: The absolute address for the next request of an upload.
    """

    body: bytes
    location: str


class RegistryClient:
    """A client for one repository of a registry. Methods block, and can run in any thread.

    Args:
        address: The registry, as HOST or HOST:PORT.
        repository: The path of the repository.
        credentials: The credentials for registries.
        registries: The node's registry settings.
        owner: The project whose credentials to use first, as in `OwnedName`.
        project_only: Whether to use only the project's credentials.
        error_prefix: Prefix of error messages; empty means the name of the repository.
        timeout_s: Time without a response after which the registry counts as unreachable.
        fallback: For a mirror, the next place. It continues a download that fails here.
        pushes: Whether it is for a push, so that its tokens must allow writes.
        on_throttled: Called before each wait for a registry that has answered 429.
    """

    def __init__(
        self,
        address: str,
        repository: str,
        credentials: Credentials,
        registries: Registries,
        *,
        owner: str = "",
        project_only: bool = False,
        error_prefix: str = "",
        timeout_s: float = _TIMEOUT_S,
        fallback: "RegistryClient | None" = None,
        pushes: bool = False,
        on_throttled: Callable[[ImageError], None] = lambda _: None,
    ) -> None:
        self.fallback = fallback
        self._pushes = pushes
        self._on_throttled = on_throttled
        self.name = f"{address}/{repository}"
        self._error_prefix = error_prefix or f"registry {self.name}"
        self._timeout_s = timeout_s
        self._address = address
        self._repository = repository
        self._find_login = functools.partial(
            credentials.find, self.name, owner, project_only=project_only
        )
        settings = registries.registry.get(address, RegistrySettings())
        self._may_use_http = settings.insecure or is_loopback(address)
        self._sockets = WeakSet[socket.socket]()
        self._aborted = threading.Event()
        variables = (os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))
        self._tls = _tls_context(
            settings.ca, self._may_use_http, variables, time.monotonic() // _CA_RELOAD_S
        )
        self._connector = Connector(registries)
        #: `http` or `https`; empty if not known yet.
        self._scheme = ""
        #: The last Authorization header that the registry accepted.
        self._authorization = ""
        self._lock = threading.Lock()

    def abort(self) -> None:
        """Make all running and future requests fail. Thread-safe."""
        self._aborted.set()
        if self.fallback is not None:
            self.fallback.abort()
        for each in tuple(self._sockets):
            with contextlib.suppress(OSError):
                socket.socket.shutdown(each, socket.SHUT_RDWR)

    def _record_socket(self, connection: socket.socket) -> None:
        self._sockets.add(connection)
        if self._aborted.is_set():
            raise ConnectionAbortedError(errno.ECONNABORTED, "it was cancelled")

    def has_blob(self, digest: str) -> bool:
        """Return whether the repository has a blob.

        Raises:
            ImageError: The registry cannot be used.
        """
        return self._call("HEAD", f"blobs/{digest}") is not None

    def add_blob(self, data: bytes) -> str:
        """Store a blob, unless the repository has it, and return its digest.

        Raises:
            ImageError: The registry cannot be used.
        """
        digest = digest_of(data)
        if not self.has_blob(digest):
            self.upload(lambda: [data])
        return digest

    def upload(self, read: Callable[[], Iterable[bytes]]) -> Descriptor:
        """Store a blob whose size is not known in advance. Starts again after a break or a stall.

        The blob is one request, as with Docker. Chunks could be resumed, but no size suits all
        registries: ECR refuses less than 5 MiB, GHCR more than 4 MiB, and Google's any chunk.

        Args:
            read: Returns the blob from its start, once for each attempt.

        Raises:
            ImageError: The registry cannot be used.
        """
        # All requests share the limits, which would otherwise multiply.
        retries = Retries()
        while True:
            try:
                return self._upload_once(read, retries)
            except RegistryError as error:
                if not self._pause(retries, error):
                    raise

    def _upload_once(self, read: Callable[[], Iterable[bytes]], retries: Retries) -> Descriptor:
        blob = Descriptor("", 0)

        def measured() -> Iterator[bytes]:
            nonlocal blob
            digest = hashlib.sha256()
            size_bytes = 0
            for part in read():
                digest.update(part)
                size_bytes += len(part)
                yield part
            blob = Descriptor(f"sha256:{digest.hexdigest()}", size_bytes)

        if (started := self._call("POST", "blobs/uploads/", b"", retries=retries)) is None:
            raise self._error(
                "the registry has no such repository: check the name, or create it there first",
                ImageError,
            )
        sent = self._call("PATCH", started.location, measured, _OCTET_STREAM)
        if sent is not None and blob.digest:
            query = (
                f"{'&' if '?' in sent.location else '?'}digest={urllib.parse.quote(blob.digest)}"
            )
            timeout_s = _COMMIT_TIMEOUTS * self._timeout_s + blob.size / _COMMIT_BYTES_PER_S
            address = sent.location + query
            stored = self._call(
                "PUT", address, b"", _OCTET_STREAM, retries=retries, timeout_s=timeout_s
            )
            # If the response to this request was lost, its repetition finds no upload any more.
            if stored is not None or self.has_blob(blob.digest):
                return blob
        text = f"{self._error_prefix}: the registry has dropped an upload: try again"
        raise RegistryError(text, retry_after_s=_RETRY_S)

    def stream_blob(
        self, blob: Descriptor, on_progress: Callable[[int], None] = lambda _: None
    ) -> Generator[bytes, None, None]:
        """Yield a blob, which the caller must verify. Resumes after a break or a stall.

        Args:
            blob: The blob.
            on_progress: Called with the number of bytes so far.

        Raises:
            ImageError: It is missing, or the registry cannot be used.
        """
        client = self
        done_bytes = 0
        retries = Retries()
        while (start := done_bytes) < blob.size:
            try:
                for data in client._read_from(blob, start):
                    done_bytes += len(data)
                    on_progress(done_bytes)
                    yield data
            except ImageError as error:
                if done_bytes > start:
                    retries = Retries()
                # A mirror is asked again too: it may be the only place that the node reaches.
                elif not client._pause(retries, error):
                    if client.fallback is None:
                        raise
                    client = client.fallback
                    retries = Retries()

    def _pause(self, retries: Retries, error: ImageError) -> bool:
        """Wait for the next attempt; return False if there is to be none."""
        if (pause_s := retries.pause_after(error)) is None:
            return False
        if isinstance(error, BusyError) and error.is_throttled and self.fallback is None:
            self._on_throttled(error)
        return not self._aborted.wait(pause_s)

    def _read_from(self, blob: Descriptor, start: int) -> Iterator[bytes]:
        headers = {"Range": f"bytes={start}-"} if start else {}
        with self._open("GET", f"blobs/{blob.digest}", None, headers) as response:
            if response is None:
                raise self._error(
                    "the registry lacks a layer: push the image again, with all its layers",
                    ImageUnusableError,
                )
            position = start if response.status_code == 206 else 0
            for data in response.iter_raw():
                if part := data[max(0, start - position) : blob.size - position]:
                    yield part
                position += len(data)
                if position >= blob.size:
                    return
            raise ConnectionResetError

    def read_manifest_or_index(self, tag: str) -> bytes | None:
        """Return the manifest or the index with a tag or a digest; None if there is none.

        Raises:
            ImageError: The registry cannot be used.
        """
        response = self._call("GET", f"manifests/{tag}", size_max=MANIFEST_BYTES_MAX)
        return None if response is None else response.body

    def read_blob(self, digest: str, size_max: int) -> bytes:
        """Return a blob, whose digest is checked.

        Raises:
            ImageError: It is missing, too large or damaged, or the registry cannot be used.
        """
        data = self._call_required("GET", f"blobs/{digest}", size_max=size_max).body
        if digest_of(data) != digest:
            raise self._error(f"it sent damaged data for {digest}", ImageUnusableError)
        return data

    def write_manifest(self, tag: str, manifest: dict[str, Any]) -> str:
        """Store a manifest under a tag, and return its digest. The repository must have its blobs.

        Raises:
            ImageError: The registry does not accept it.
        """
        data = json.dumps({"schemaVersion": 2, "mediaType": _MANIFEST, **manifest}).encode()
        if len(data) > MANIFEST_BYTES_MAX:
            raise self._error(f"the manifest of {tag} is too large", ImageError)
        self._call_required("PUT", f"manifests/{tag}", data, _MANIFEST)
        return digest_of(data)

    # ── HTTP ──

    @functools.cached_property
    def _transport(self) -> "Transport":
        # The import takes 0.1 s, which must delay neither the agent's start nor its event loop.
        from prism_agent.data.images.network.transport import Transport

        return Transport(self._connector, self._tls, self._timeout_s, self._record_socket)

    def _call_required(
        self,
        method: str,
        path: str,
        data: bytes | None = None,
        kind: str = "",
        size_max: int = _RESPONSE_BYTES_MAX,
    ) -> _Answer:
        """Return the response to a request, which must not be "not found"."""
        response = self._call(method, path, data, kind, size_max)
        if response is None:
            raise self._error(f"{path[:80]} is missing", ImageError)
        return response

    def _call(
        self,
        method: str,
        path: str,
        data: "Body" = None,
        kind: str = "",
        size_max: int = _RESPONSE_BYTES_MAX,
        *,
        retries: Retries | None = None,
        timeout_s: float | None = None,
    ) -> _Answer | None:
        """Send a request, again if that may help; return the response, or None for 404.

        Args:
            method: The method.
            path: Path in the repository, or the address that an earlier response has named.
            data: The body.
            kind: Content type of the body.
            size_max: Larger responses are refused.
            retries: The failures so far, if several requests share the limits.
            timeout_s: How long the registry may be silent, if not for the client's usual time.

        Raises:
            ImageError: The registry refuses the request, or cannot be reached.
        """
        headers = {"Content-Type": kind} if kind else {}
        retries = retries or Retries()
        while True:
            try:
                with self._open(method, path, data, headers, timeout_s) as response:
                    if response is None:
                        return None
                    body = _read(response, size_max + 1)
                    if len(body) > size_max:
                        raise self._error("its response is too large", ImageUnusableError)
                    location = response.url.join(response.headers.get("Location", ""))
                    return _Answer(body, str(location))
            except RegistryError as error:
                # After a mirror's failure, the caller asks the next place at once. A stream needs
                # a new upload, because the registry may have kept a part of it.
                may_repeat = self.fallback is None and not callable(data)
                if not may_repeat or not self._pause(retries, error):
                    raise

    @contextlib.contextmanager
    def _open(
        self,
        method: str,
        path: str,
        data: "Body",
        headers: dict[str, str],
        timeout_s: float | None = None,
    ) -> Iterator["Response | None"]:
        """Send a request, and return the response; None for 404. It logs in if necessary."""
        scheme = self._find_scheme()
        origin = f"{scheme}://{self._host}/"
        # A registry builds its upload addresses from the Host header, which has the canonical form.
        host = self._host.lower().removesuffix(":443" if scheme == "https" else ":80")
        origins = (origin, f"{scheme}://{host}/")
        transport = replace(self._transport, timeout_s=timeout_s) if timeout_s else self._transport
        try:
            address = urllib.parse.urljoin(f"{origin}v2/{self._repository}/", path)
            if "/manifests/" in address:
                headers = {**headers, "Accept": _ACCEPTED_MANIFEST_TYPES}
            # A token can expire at any request, also in the middle of an upload.
            for may_log_in in (True, False):
                if self._authorization and address.startswith(origins):
                    headers = {**headers, "Authorization": self._authorization}
                with transport.open(method, address, headers, data) as response:
                    if response.is_success or response.status_code == 404:
                        yield response if response.is_success else None
                        return
                    challenge = response.headers.get("WWW-Authenticate", "")
                    is_challenge = response.status_code == 401 and address.startswith(origins)
                    if not is_challenge or not may_log_in or not self._log_in(challenge):
                        raise self._refused(response)
        except (OSError, ValueError) as error:
            if isinstance(error, TimeoutError) and callable(data):
                text = f"{self._error_prefix}: an upload to the registry has stalled: try again"
                raise RegistryError(text, retry_after_s=_RETRY_S) from None
            raise self._unreachable(error) from None

    @property
    def _host(self) -> str:
        return "registry-1.docker.io" if self._address == "docker.io" else self._address

    def _find_scheme(self) -> str:
        """Return the scheme of the registry: http only if the settings allow it."""
        with self._lock:
            if not self._scheme and self._may_use_http:
                try:
                    with self._transport.open("GET", f"https://{self._host}/v2/", {}):
                        pass
                except ssl.SSLError:
                    self._scheme = "http"
                except (OSError, ValueError) as error:
                    has_port = ":" in self._address.rpartition("]")[2]
                    if has_port or not isinstance(error, ConnectionRefusedError):
                        raise self._unreachable(error) from None
                    self._scheme = "http"  # port 443 is closed, but port 80 may be open
            self._scheme = self._scheme or "https"
            return self._scheme

    def _log_in(self, challenge: str) -> bool:
        """Find the credentials that the registry asks for; return False if there are none."""
        kind, _, text = challenge.partition(" ")
        login = self._find_login()
        basic = f"Basic {base64.b64encode(':'.join(login).encode()).decode()}" if login else ""
        if kind.lower() == "basic":
            self._authorization = basic
            return bool(basic)
        fields = dict(_CHALLENGE.findall(text))
        realm = fields.pop("realm", "")
        if kind.lower() != "bearer" or not realm.startswith(("https://", f"{self._scheme}://")):
            return False
        # Some registries name no scope, or one that is too small for the next request.
        actions = "pull,push" if self._pushes else "pull"
        scopes = {*fields.get("scope", "").split(), f"repository:{self._repository}:{actions}"}
        query = {"service": fields.get("service", ""), "scope": sorted(scopes)}
        address = (
            f"{realm}{'&' if '?' in realm else '?'}{urllib.parse.urlencode(query, doseq=True)}"
        )
        method = "GET"
        headers = {"Authorization": basic} if basic else {}
        body = None
        if login and login.username == IDENTITY_TOKEN:
            form = {**query, "scope": " ".join(sorted(scopes)), "client_id": "prism"}
            form |= {"grant_type": "refresh_token", "refresh_token": login.password}
            method = "POST"
            address = realm
            body = urllib.parse.urlencode(form).encode()
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
        # A redirect would hand a body with the refresh token to another server.
        with self._transport.open(method, address, headers, body, follows=not body) as response:
            if not response.is_success:
                raise self._refused(response)
            content = _read(response, _RESPONSE_BYTES_MAX)
        try:
            token_response = json.loads(content)
            token = token_response.get("token") or token_response["access_token"]
        except (ValueError, KeyError, AttributeError, TypeError, RecursionError):
            raise self._error("its token server returns no token", RegistryError) from None
        self._authorization = f"Bearer {token}"
        return True

    def _refused(self, response: "Response") -> ImageError:
        """Return the error for a response with a status that is not a success."""
        if response.status_code in (401, 403):
            return self._error(
                "the registry refuses access: check the name, and log in with `prismctl image "
                "login`",
                ImageDeniedError,
            )
        if response.status_code == 405:
            return self._error(
                "the registry does not allow this: change its settings", ImageDeniedError
            )
        if response.status_code == 413:
            return self._error(
                "a layer is too large for the registry, or for a proxy in front of it: raise that "
                "limit, or split the layer",
                ImageError,
            )
        if response.status_code == 429:
            text = f"{self._error_prefix}: the registry limits the number of " + (
                "pushes: try again later"
                if self._pushes
                else "pulls: wait, or log in with `prismctl image login`"
            )
            return _busy(BusyError(text, reason="REGISTRY_BUSY"), response)
        # After a redirect, another server can have written the text. So the text is only logged.
        text = _read(response, 200).decode(errors="replace")
        logger.info("a registry refuses", extra={"registry": self.name, "answer": text})
        message = f"{self._error_prefix}: the registry responds with status {response.status_code}"
        if response.status_code >= 500 and response.status_code != 501:  # 501: not implemented
            return _busy(BusyError(f"{message}: try again", retry_after_s=_RETRY_S), response)
        return ImageError(message)

    def _unreachable(self, cause: Exception) -> ImageError:
        """Return the error for a failed connection, without anything that a server has sent."""
        logger.info("a registry cannot be used", extra={"registry": self.name, "error": str(cause)})
        if isinstance(cause, ConnectionResetError | BrokenPipeError | ssl.SSLEOFError):
            text = f"{self._error_prefix}: the connection to the registry broke: try again"
            return RegistryError(text, retry_after_s=_RETRY_S)
        if isinstance(cause, ssl.SSLCertVerificationError):
            text = (
                f"the node does not trust the registry's certificate ({cause.verify_message}): "
                f"name its CA in {REGISTRIES_FILE}"
            )
        elif isinstance(cause, ssl.SSLError) and "_ALERT_" in str(getattr(cause, "reason", "")):
            # Only a server with TLS sends an alert. Its name comes from OpenSSL's own table.
            alert = cause.reason.lower().replace("_", " ")
            text = (
                f"the registry refuses the TLS connection ({alert}): check its address and its "
                "settings for TLS"
            )
        elif isinstance(cause, ssl.SSLError):
            text = (
                "the registry does not use TLS: allow that with `insecure = true` in "
                f"{REGISTRIES_FILE}"
            )
        elif isinstance(cause, OSError):
            text = (
                f"the node does not reach the registry ({cause.strerror or 'timeout'}): check its "
                "address and the node's network"
            )
        else:
            text = "the registry does not speak HTTP"
        return self._error(text, RegistryError)

    def _error(self, text: str, kind: type[ImageError]) -> ImageError:
        return kind(f"{self._error_prefix}: {text}")


def _busy(error: BusyError, response: "Response") -> BusyError:
    error.is_throttled = response.status_code == 429
    error.asked_s = parse_retry_after(response.headers.get("Retry-After", ""))
    return error


def _read(response: "Response", size_max: int) -> bytes:
    """Return the body of a response, up to a number of bytes."""
    body = bytearray()
    for part in response.iter_raw():
        body += part
        if len(body) >= size_max:
            break
    return bytes(body[:size_max])


@functools.lru_cache(maxsize=32)
def _tls_context(authority: str, is_insecure: bool, *_version: object) -> ssl.SSLContext:
    """Return a cached TLS context. A new `_version` reloads the certificate files."""
    if is_insecure:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return context
    context = ssl.create_default_context()
    if authority:
        context.load_verify_locations(authority)
    return context
