"""The calls to an S3-compatible object store."""

import base64
import contextlib
import hashlib
import re
import socket
import sys
import threading
import time
import urllib.parse
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from prism_agent.linux.node_size import pool_size
from prism_contract.errors import InvalidArgumentError, StartupError, WrongStateError
from prism_contract.limits import KIB
from prism_daemon_base.machine_role import ROLE_MARK

#: Short, because programs wait for reads.
_READ_TIMEOUT_S: Final = 5.0
#: Longer, so that an upload survives a slow object store.
_WRITE_TIMEOUT_S: Final = 30.0
#: Few, because each one can add a timeout to the wait of a program.
_READ_ATTEMPTS: Final = 2
#: More, because one failed request interrupts a whole upload.
_WRITE_ATTEMPTS: Final = 4
#: Minimum throughput of a read, after a grace period of `_READ_TIMEOUT_S`.
_BYTES_PER_S_MIN: Final = 64 * KIB
#: Connections that stay open. Further requests at the same time each need a new one.
_CONNECTIONS_MAX: Final = pool_size(64)
#: The pause that clients make during an outage.
_RETRY_S: Final = 1.0
#: HTTP statuses after which the same request can succeed.
_TEMPORARY_STATUSES: Final = (408, 429, 500, 502, 503, 504)
#: A bucket, and an optional key prefix.
_NAME: Final = re.compile(r"[a-z0-9][-.\w]{1,62}(/[-\w][-.\w]{0,62}){0,3}", re.ASCII)


class ObjectStoreError(WrongStateError):
    """The object store has failed, or its data is missing or wrong.

    `retry_after_s` is set for an outage, so that clients wait for its end.
    """

    reason = "OBJECT_STORE_FAILED"


class Location(NamedTuple):
    """Where an object store is.

    Attributes:
        name: BUCKET[/PREFIX]. Nodes with the same name have the same store.
        endpoint: The URL of the server; if empty, use AWS_ENDPOINT_URL, or else AWS.
    """

    name: str
    endpoint: str = ""


def parse_location(text: str, flag: str) -> Location:
    """Return the location in s3://BUCKET[/PREFIX] or http[s]://HOST[:PORT]/BUCKET[/PREFIX].

    Raises:
        InvalidArgumentError: The text has another form.
    """
    with contextlib.suppress(ValueError):
        url = urllib.parse.urlsplit(text.rstrip("/"))
        found = Location(url.netloc + url.path)
        has_server = url.hostname and url.port != 0  # an invalid port raises a ValueError
        if url.scheme in ("http", "https") and has_server and url.username is None:
            found = Location(url.path[1:], f"{url.scheme}://{url.netloc}")
        has_more = url.query or url.fragment
        if (url.scheme == "s3" or found.endpoint) and _NAME.fullmatch(found.name) and not has_more:
            return found
    # The message omits the URL, which may contain a password.
    raise InvalidArgumentError(
        f"{flag}: use s3://BUCKET[/PREFIX] or https://HOST[:PORT]/BUCKET[/PREFIX], and put the "
        "credentials into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        field=flag,
    )


class Bucket:
    """An object store. Methods block, can run in any thread, and raise ObjectStoreErrors.

    The credentials come from the standard AWS credential chain.

    Raises:
        StartupError: boto3 is not installed, or its settings are invalid.
    """

    def __init__(self, location: Location) -> None:
        try:
            # Import lazily: boto3 is an optional dependency, and needs 30 MiB of memory.
            import boto3
            from botocore import config, exceptions
            from urllib3.exceptions import HTTPError
        except ImportError:
            raise StartupError(
                f"--object-store needs boto3: pip --python {sys.executable} install boto3"
            ) from None
        self.name = location.name
        self._bucket, _, prefix = location.name.partition("/")
        self._prefix = f"{prefix}/" if prefix else ""
        self._errors = (exceptions.BotoCoreError, exceptions.ClientError, HTTPError, OSError)
        self._tls_error = exceptions.SSLError
        self._broken_connections = (
            exceptions.ConnectionError,
            exceptions.HTTPClientError,
            exceptions.IncompleteReadError,
            HTTPError,
            OSError,
        )

        def client(session: Any, timeout_s: float, attempts: int) -> Any:
            settings = config.Config(
                connect_timeout=_READ_TIMEOUT_S,
                read_timeout=timeout_s,
                retries={"mode": "standard", "total_max_attempts": attempts},
                max_pool_connections=_CONNECTIONS_MAX,
                # Many other servers do not know the newer checksums of AWS.
                request_checksum_calculation="when_required",
                response_checksum_validation="when_required",
                # The signature covers the MD5 of a body. A SHA-256 too would double the CPU time.
                s3={"payload_signing_enabled": False},
            )
            return session.client("s3", endpoint_url=location.endpoint or None, config=settings)

        def connect() -> None:
            session = boto3.Session()
            _mark_requests_for_role(session)
            has_credentials = session.get_credentials() is not None
            self._reader = client(session, _READ_TIMEOUT_S, _READ_ATTEMPTS)
            self._writer = client(session, _WRITE_TIMEOUT_S, _WRITE_ATTEMPTS)
            self._has_credentials = has_credentials

        self._connect = connect
        self._connect_lock = threading.Lock()
        #: The monotonic time before which nobody searches for credentials again.
        self._next_search_s = 0.0
        try:
            connect()
        except (exceptions.BotoCoreError, ValueError) as error:
            raise StartupError(f"--object-store: {error}") from None

    def read(self, key: str, size_max: int, start: int | None = None) -> bytes:
        """Return an object of up to `size_max` bytes; with `start`, read from that offset."""
        part = {} if start is None else {"Range": f"bytes={start}-{start + size_max - 1}"}
        with self._translating_errors():
            body = self._reader.get_object(Bucket=self._bucket, Key=self._prefix + key, **part)
            data = bytearray()
            began_s = time.monotonic()
            with contextlib.closing(body["Body"]) as stream:
                while piece := stream.read(_BYTES_PER_S_MIN):
                    data += piece
                    if len(data) > size_max:
                        raise ObjectStoreError("it sends wrong data")
                    if time.monotonic() - began_s > _READ_TIMEOUT_S + len(data) / _BYTES_PER_S_MIN:
                        raise ObjectStoreError("it is too slow", retry_after_s=_RETRY_S)
        return bytes(data)

    def write(self, key: str, data: bytes) -> None:
        """Store an object. The store refuses it if it is damaged in transit."""
        digest = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()
        with self._translating_errors():
            self._writer.put_object(
                Bucket=self._bucket, Key=self._prefix + key, Body=data, ContentMD5=digest
            )

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the sizes of the objects in a folder, by their names."""
        start = f"{self._prefix}{folder}/"
        with self._translating_errors():
            pages = self._writer.get_paginator("list_objects_v2")
            return {
                each["Key"].removeprefix(start): each["Size"]
                for page in pages.paginate(Bucket=self._bucket, Prefix=start)
                for each in page.get("Contents", ())
            }

    def remove(self, key: str) -> None:
        """Remove an object, if there is one."""
        with self._translating_errors():
            try:
                self._writer.delete_object(Bucket=self._bucket, Key=self._prefix + key)
            except self._errors as error:
                # S3 answers 204 for a missing object, but Google Cloud Storage answers 404.
                if _code_of(error) != "NoSuchKey":
                    raise

    def _search_credentials(self) -> None:
        """Replace clients without credentials. A client of boto3 searches only when it is made."""
        with self._connect_lock:
            if not self._has_credentials and time.monotonic() >= self._next_search_s:
                try:
                    self._connect()
                finally:
                    self._next_search_s = time.monotonic() + _RETRY_S

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            self._search_credentials()
            yield
        except self._errors as error:
            # Tenants see the message, so it has neither an address nor the id of a key.
            code = _code_of(error)
            text = f"it answers {code}" if code else f"it cannot be used ({type(error).__name__})"
            retry_after_s = _RETRY_S if self._is_outage(error) else None
            raise ObjectStoreError(text[:200], retry_after_s=retry_after_s) from error

    def _is_outage(self, error: Exception) -> bool:
        if isinstance(error, self._tls_error) and "CERTIFICATE_VERIFY_FAILED" in str(error):
            return False
        if not isinstance(answer := getattr(error, "response", None), dict):
            return isinstance(error, self._broken_connections)
        status = answer.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        return status in _TEMPORARY_STATUSES


def _mark_requests_for_role(session: Any) -> None:
    """Let a session of boto3 pass the firewall of a node group. It has no setting for that."""
    option = (socket.SOL_SOCKET, socket.SO_MARK, ROLE_MARK)
    with contextlib.suppress(PermissionError), socket.socket() as trial:
        trial.setsockopt(*option)
        role = session._session.get_component("credential_provider").get_provider("iam-role")
        role._role_fetcher._session._socket_options.append(option)


def _code_of(error: Exception) -> str | None:
    answer = getattr(error, "response", None)
    return answer.get("Error", {}).get("Code") if isinstance(answer, dict) else None
