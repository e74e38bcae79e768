"""Mutual TLS. Each process proves its role with a certificate and checks the role of its peer.

A certificate proves a role by a DNS name that it is valid for: control.prism, agent.prism,
client.prism or guest.prism (docs/adr/0031). A certificate that is also valid for NAME.agent.prism
belongs to the node NAME only.

A process has one identity. It must call `set_identity` before it opens a channel or a port; from
then on all its gRPC channels and ports use TLS. If the files change, new connections use the new
ones (docs/adr/0065).
"""

import enum
import logging
import os
import ssl
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from prism_common.errors import InvalidArgumentError, StartupError

logger = logging.getLogger(__name__)

#: How often the files are checked for changes, at most.
_CHECK_INTERVAL_S: Final = 1.0


class PeerRole(enum.Enum):
    """Role of a process, which its certificate proves."""

    CONTROL = "control"
    AGENT = "agent"
    CLIENT = "client"
    #: May connect to the API, but is nobody without a token.
    GUEST = "guest"

    @property
    def certified_name(self) -> str:
        """DNS name that a certificate for this role must be valid for."""
        return f"{self.value}.prism"


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """Paths of PEM files: the certificate with its chain, its key, and the trusted CAs."""

    certificate: str
    key: str
    authorities: str


@dataclass(frozen=True, slots=True)
class Certificate:
    """A certificate with its key, and the authorities to trust, all in PEM.

    Attributes:
        server: For connections that this process accepts. Clients must have a certificate, too.
        client: For connections without gRPC that this process opens.
        grpc_client: For gRPC connections that this process opens without grpcio.
        expire_time_s: When the certificate expires, in seconds since 1970.
        names: DNS names that the certificate is valid for.
    """

    certificate: bytes
    key: bytes
    authorities: bytes
    server: ssl.SSLContext
    client: ssl.SSLContext
    grpc_client: ssl.SSLContext
    expire_time_s: float
    names: frozenset[str]

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return credentials for a channel."""
        return grpc.ssl_channel_credentials(self.authorities, self.key, self.certificate)


class Identity:
    """The certificate in some files. It follows changes of the files.

    Can be used by several threads, because gRPC asks for certificates in its own.

    Args:
        role: Role that the certificate must prove.
        files: The files.

    Raises:
        StartupError: A file cannot be read, or peers would refuse the certificate for this role.
    """

    def __init__(self, role: PeerRole, files: CertificateFiles) -> None:
        self._role = role
        self._files = files
        self._lock = threading.Lock()
        # Before the files are read, so that a change during the reading is noticed later.
        self._version = _version(files)
        self._next_check_s = time.monotonic() + _CHECK_INTERVAL_S
        self._certificate = _load(role, files)

    def current(self) -> Certificate:
        """Return the certificate. If the files have changed, read them again first.

        If the new files are not valid, for example because only some of them have been replaced,
        the previous certificate remains in use.
        """
        if time.monotonic() >= self._next_check_s and self._lock.acquire(blocking=False):
            try:
                self._next_check_s = time.monotonic() + _CHECK_INTERVAL_S
                version = _version(self._files)
                if version != self._version:
                    self._version = version
                    self._certificate = _load(self._role, self._files)
                    logger.info("using the new certificate in %s", self._files.certificate)
            except StartupError as error:
                logger.warning("the previous certificate remains in use: %s", error.message)
            finally:
                self._lock.release()
        return self._certificate


_identity: Identity | None = None


def certificate_files(certificate: str, key: str, authorities: str) -> CertificateFiles | None:
    """Return the files given by the TLS flags, or None if no flag was given.

    Raises:
        InvalidArgumentError: Only some of the flags were given. The error names the first missing.
    """
    given = {"--tls-cert": certificate, "--tls-key": key, "--tls-ca": authorities}
    missing = [flag for flag, path in given.items() if not path]
    if len(missing) == len(given):
        return None
    if missing:
        raise InvalidArgumentError(
            f"{missing[0]} is missing: TLS needs --tls-cert, --tls-key and --tls-ca, or the "
            "environment variables PRISM_TLS_CERT, PRISM_TLS_KEY and PRISM_TLS_CA",
            field=missing[0],
        )
    return CertificateFiles(certificate, key, authorities)


def set_identity(role: PeerRole, files: CertificateFiles) -> None:
    """Check the certificate, and enable TLS for this process.

    Raises:
        StartupError: A file cannot be read, or peers would refuse the certificate for this role.
    """
    global _identity
    _identity = Identity(role, files)


def current_identity() -> Identity | None:
    """Return the identity of this process; None without TLS."""
    return _identity


def expire_time_s() -> float | None:
    """Return when this process's certificate expires (seconds since 1970); None without TLS."""
    return None if _identity is None else _identity.current().expire_time_s


def is_enabled() -> bool:
    """Return whether this process uses TLS."""
    return _identity is not None


def current_certificate() -> Certificate | None:
    """Return the certificate for new connections of this process; None without TLS."""
    return None if _identity is None else _identity.current()


def channel_credentials() -> grpc.ChannelCredentials | None:
    """Return credentials for a channel; None without TLS."""
    certificate = current_certificate()
    return None if certificate is None else certificate.channel_credentials()


def target_name_option(role: PeerRole, node: str = "") -> tuple[str, str]:
    """Return the channel option that makes gRPC check the role of the server.

    Args:
        role: Role that the server's certificate must prove.
        node: For an agent: name of the node that the certificate must also be valid for. Empty
            accepts the agent of any node.
    """
    name = f"{node}.{role.certified_name}" if node else role.certified_name
    return "grpc.ssl_target_name_override", name


def _version(files: CertificateFiles) -> tuple[tuple[int, int, int] | None, ...]:
    """Return values that change with the files."""
    return tuple(_file_version(each) for each in (files.certificate, files.key, files.authorities))


def _file_version(path: str) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ino, status.st_size


def _load(role: PeerRole, files: CertificateFiles) -> Certificate:
    """Read the files, and check that peers will accept the certificate.

    Raises:
        StartupError: A file cannot be read, or peers would refuse the certificate for this role.
    """
    certificate, key, authorities = (
        _read(flag, path)
        for flag, path in (
            ("--tls-cert", files.certificate),
            ("--tls-key", files.key),
            ("--tls-ca", files.authorities),
        )
    )
    return Certificate(certificate, key, authorities, *_check(role, files))


def _read(flag: str, path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise StartupError(f"{flag}: {path} cannot be read: {error.strerror}") from None


def _check(
    role: PeerRole, files: CertificateFiles
) -> tuple[ssl.SSLContext, ssl.SSLContext, ssl.SSLContext, float, frozenset[str]]:
    """Check that peers will accept the certificate, by a TLS handshake of this process with itself.

    Returns:
        The contexts for servers, clients and gRPC clients, when the certificate expires, in seconds
        since 1970, and the names that it is valid for.

    Raises:
        StartupError: The key does not fit the certificate, or peers would refuse the certificate.
    """
    server, client, grpc_client = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    server.verify_mode = ssl.CERT_REQUIRED
    server.set_alpn_protocols(["h2"])  # for gRPC; other clients name no protocol
    grpc_client.set_alpn_protocols(["h2"])
    for context in (server, client, grpc_client):
        try:
            # An empty passphrase keeps OpenSSL from asking for one on the terminal.
            context.load_cert_chain(files.certificate, files.key, password=lambda: "")
        except ssl.SSLError as error:
            raise StartupError(
                f"--tls-key: {files.key} is not the key of the certificate {files.certificate}, "
                f"in PEM format and without a passphrase: {error.reason or error}"
            ) from None
        try:
            context.load_verify_locations(files.authorities)
        except ssl.SSLError as error:
            raise StartupError(
                f"--tls-ca: {files.authorities} holds no certificates in PEM format: "
                f"{error.reason or error}"
            ) from None
    try:
        certificate = _handshake(server, client, role.certified_name)
    except ssl.SSLCertVerificationError as error:
        raise StartupError(
            f"--tls-cert: other processes would refuse {files.certificate}: "
            f"{error.verify_message.rstrip('.')}; it must be signed by --tls-ca and valid for "
            f"{role.certified_name}"
        ) from None
    except ssl.SSLError as error:
        raise StartupError(f"--tls-cert: {files.certificate}: {error.reason or error}") from None
    expire_time_s = float(ssl.cert_time_to_seconds(str(certificate["notAfter"])))
    return server, client, grpc_client, expire_time_s, names_in(certificate)


def names_in(certificate: Mapping[str, Any]) -> frozenset[str]:
    """Return the DNS names that a certificate is valid for."""
    alternatives = certificate.get("subjectAltName", ())
    return frozenset(name for kind, name in alternatives if kind == "DNS")


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext, name: str) -> Mapping[str, Any]:
    """Do a complete handshake in memory, and return the server's certificate."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server, server_hostname=name)
    ends = [client_end, server.wrap_bio(to_server, to_client, server_side=True)]
    while ends:
        for end in tuple(ends):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            ends.remove(end)
    certificate = client_end.getpeercert()
    if certificate is None:
        raise TypeError("the handshake returned no certificate")
    return certificate
