"""TLS of the daemons. Each proves its role with a certificate, and checks the role of its peer.

A certificate proves a role by a DNS name that it is valid for: control.prism or agent.prism.
A certificate that is also valid for NAME.agent.prism belongs to the node NAME
only. Clients have no certificates. They have tokens; see `trust`.

A process has one identity. It must call `set_identity` before it opens a channel or a port; from
then on all its gRPC channels and ports use TLS. If the certificate files change, new connections
use the new files.
"""

import enum
import logging
import os
import ssl
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import grpc
import grpc.aio

from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.rpc.trust import certificates_in, fingerprint_of, read_pem
from prism_contract.text_files import TextFileError

logger = logging.getLogger(__name__)

#: Minimum time between two checks whether the certificate files have changed.
_CHECK_INTERVAL_S: Final = 1.0
#: OpenSSL's codes for a certificate that is not yet valid, and for one that has expired.
_TIME_ERRORS: Final = (9, 10)


class PeerRole(enum.Enum):
    """Role of a process, which its certificate proves."""

    CONTROL = "control"
    AGENT = "agent"
    #: A control node of another region. Its certificate is for control.prism, but is signed by
    #: another certificate authority.
    REGION = "region"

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


class Certificate(NamedTuple):
    """A certificate with its key, and the authorities to trust, all in PEM.

    Attributes:
        authorities: The certificate authorities of this cluster.
        authority: The certificate authority, among `authorities`, that signed this certificate.
        regions: The authorities of other regions.
        server: TLS context for connections that this process accepts. Client certificates are
            optional.
        grpc_client: TLS context for gRPC connections that this process opens without grpcio.
        expire_time_s: When the certificate expires, in seconds since 1970.
        names: DNS names that the certificate is valid for.
        own_issuers: The issuers of this cluster's certificates; see `issuer_of`.
    """

    certificate: bytes
    key: bytes
    authorities: bytes
    authority: bytes
    regions: bytes
    server: ssl.SSLContext
    grpc_client: ssl.SSLContext
    expire_time_s: float
    names: frozenset[str]
    own_issuers: frozenset[str]

    @property
    def fingerprint(self) -> str:
        """The fingerprint of `authority`."""
        return fingerprint_of(self.authority)

    def channel_credentials(self, role: PeerRole) -> grpc.ChannelCredentials:
        """Return credentials for a channel to a server with a role."""
        trusted = self.authorities + b"\n" + (self.regions if role is PeerRole.CONTROL else b"")
        return grpc.ssl_channel_credentials(trusted, self.key, self.certificate)

    def accepted_names(self, issuer: str, names: Sequence[bytes]) -> Sequence[bytes]:
        """Return the names that a client's verified certificate proves in this cluster.

        A certificate of another region proves only the role REGION, and only if it belongs to a
        control node there.
        """
        if issuer in self.own_issuers:
            return names
        is_control = PeerRole.CONTROL.certified_name.encode() in names
        return (PeerRole.REGION.certified_name.encode(),) if is_control else ()


class Identity:
    """The certificate of this process. It is reloaded when its files change.

    Thread-safe, because gRPC asks for certificates from its own threads.

    Args:
        role: Role that the certificate must prove.
        files: Paths of the certificate, its key and the trusted certificate authorities.

    Raises:
        StartupError: A file cannot be read, or peers would refuse the certificate for this role.
    """

    def __init__(self, role: PeerRole, files: CertificateFiles) -> None:
        self._role = role
        self.files = files
        self._lock = threading.Lock()
        # Get the version before reading the files, so that a change during the read is detected
        # later.
        self._version = _version(files)
        self._next_check_s = time.monotonic() + _CHECK_INTERVAL_S
        self._regions = b""
        #: Why the last read has failed; empty if it has succeeded.
        self._problem = ""
        self._certificate = _load(role, files, b"")

    def current(self) -> Certificate:
        """Return the certificate. If the files have changed, read them again first.

        If the new files are not valid, for example because only some of them have been replaced,
        the previous certificate remains in use, and the next check reads them again.
        """
        if time.monotonic() >= self._next_check_s and self._lock.acquire(blocking=False):
            try:
                self._next_check_s = time.monotonic() + _CHECK_INTERVAL_S
                if (self._problem or _version(self.files) != self._version) and self._read():
                    logger.info("using the new certificate in %s", self.files.certificate)
            finally:
                self._lock.release()
        return self._certificate

    def reload(self) -> None:
        """Read the files now, because this process has changed them."""
        with self._lock:
            self._read()

    def trust_regions(self, authorities: bytes) -> None:
        """Replace the authorities of other regions, in PEM."""
        if authorities != self._regions:
            self._regions = authorities
            self.reload()

    def _read(self) -> bool:
        self._version = _version(self.files)
        try:
            self._certificate = _load(self._role, self.files, self._regions)
        except StartupError as error:
            if error.message != self._problem:
                logger.warning("the previous certificate remains in use: %s", error.message)
            self._problem = error.message
            return False
        self._problem = ""
        return True


_identity: Identity | None = None


def certificate_files(certificate: str, key: str, authorities: str) -> CertificateFiles | None:
    """Return the files given by the TLS flags, or None if no flag was given.

    Raises:
        InvalidArgumentError: Only some of the flags were given. The error names the first missing
            flag.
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


def set_identity(role: PeerRole, files: CertificateFiles) -> Identity:
    """Check the certificate, and enable TLS for this process.

    Raises:
        StartupError: A file cannot be read, or peers would refuse the certificate for this role.
    """
    global _identity
    _identity = Identity(role, files)
    return _identity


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


def fingerprint() -> str:
    """Return the fingerprint of this process's authority; empty without TLS."""
    return "" if _identity is None else _identity.current().fingerprint


def channel_credentials(role: PeerRole) -> grpc.ChannelCredentials | None:
    """Return credentials for a channel to a server with a role; None without TLS."""
    certificate = current_certificate()
    return None if certificate is None else certificate.channel_credentials(role)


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
    """Return a fingerprint of the files' metadata, which changes when a file changes."""
    return tuple(_file_version(each) for each in (files.certificate, files.key, files.authorities))


def _file_version(path: str) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ino, status.st_size


def _load(role: PeerRole, files: CertificateFiles, regions: bytes) -> Certificate:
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
    server = _context(ssl.PROTOCOL_TLS_SERVER, files)
    client = _context(ssl.PROTOCOL_TLS_CLIENT, files)
    server.verify_mode = ssl.CERT_OPTIONAL
    own = _check(role, files, server, client)
    trusted = certificates_in(authorities)
    if not trusted:  # OpenSSL accepts more forms, and may have read a newer file
        raise StartupError(
            f"--tls-ca: {files.authorities} holds no certificates in plain PEM format: convert "
            "each with `openssl x509 -in FILE`"
        )
    authority = next((each for each in trusted if _verifies(each, server, role)), trusted[0])
    issuers = _subjects(authorities) - _subjects(regions) | {issuer_of(own)}
    if regions:
        server.load_verify_locations(cadata=regions.decode())
    return Certificate(
        certificate=certificate,
        key=key,
        authorities=authorities,
        authority=authority,
        regions=regions,
        server=server,
        grpc_client=client,
        expire_time_s=float(ssl.cert_time_to_seconds(str(own["notAfter"]))),
        names=names_in(own),
        own_issuers=frozenset(issuers),
    )


def _read(flag: str, path: str) -> bytes:
    try:
        return read_pem(path)
    except TextFileError as error:
        raise StartupError(f"{flag}: {error}") from None
    except OSError as error:
        raise StartupError(f"{flag}: {path} cannot be read: {error.strerror}") from None


def _context(protocol: Any, files: CertificateFiles) -> ssl.SSLContext:
    """Return a TLS context with the contents of the files.

    Raises:
        StartupError: The key does not match the certificate, or there is no certificate authority.
    """
    context = ssl.SSLContext(protocol)
    context.set_alpn_protocols(["h2"])  # for gRPC; other clients name no protocol
    try:
        # An empty passphrase keeps OpenSSL from asking for one on the terminal.
        context.load_cert_chain(files.certificate, files.key, password=lambda: "")
    except OSError as error:
        raise StartupError(
            f"--tls-key: {files.key} is not the key of the certificate {files.certificate}, "
            f"in PEM format and without a passphrase: {getattr(error, 'reason', '') or error}"
        ) from None
    try:
        context.load_verify_locations(files.authorities)
    except OSError as error:
        raise StartupError(
            f"--tls-ca: {files.authorities} holds no certificates in PEM format: "
            f"{getattr(error, 'reason', '') or error}"
        ) from None
    return context


def _check(
    role: PeerRole, files: CertificateFiles, server: ssl.SSLContext, client: ssl.SSLContext
) -> Mapping[str, Any]:
    """Return the certificate, after a TLS handshake of this process with itself.

    Raises:
        StartupError: Peers would refuse the certificate.
    """
    try:
        return _handshake(server, client, role.certified_name)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in _TIME_ERRORS:
            now = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time.time()))
            raise StartupError(
                f"{files.certificate} or its authority: {error.verify_message.rstrip('.')}, and "
                f"the clock of this machine says {now}: correct the clock if it is wrong, or else "
                "replace the certificate"
            ) from None
        raise StartupError(
            f"--tls-cert: other processes would refuse {files.certificate}: "
            f"{error.verify_message.rstrip('.')}; it must be signed by --tls-ca and valid for "
            f"{role.certified_name}"
        ) from None
    except ssl.SSLError as error:
        raise StartupError(f"--tls-cert: {files.certificate}: {error.reason or error}") from None


def _client_context(authorities: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=b"".join(certificates_in(authorities)).decode())
    return context


def _verifies(authority: bytes, server: ssl.SSLContext, role: PeerRole) -> bool:
    """Return whether a client that trusts only this certificate authority accepts the server."""
    try:
        _handshake(server, _client_context(authority), role.certified_name)
    except ssl.SSLError:
        return False
    return True


def _subjects(authorities: bytes) -> set[str]:
    certificates = _client_context(authorities).get_ca_certs() if authorities else ()
    return {repr(each["subject"]) for each in certificates}


def can_load(authorities: bytes) -> bool:
    """Return whether OpenSSL can read these certificates in PEM, as `trust_regions` requires."""
    try:
        _subjects(authorities)
    except (ssl.SSLError, ValueError):
        return False
    return True


def issuer_of(certificate: Mapping[str, Any]) -> str:
    """Return the name of the authority that has signed a certificate, for comparisons."""
    return repr(certificate.get("issuer"))


def names_in(certificate: Mapping[str, Any]) -> frozenset[str]:
    """Return the DNS names that a certificate is valid for."""
    alternatives = certificate.get("subjectAltName", ())
    return frozenset(name for kind, name in alternatives if kind == "DNS")


def _handshake(server: ssl.SSLContext, client: ssl.SSLContext, name: str) -> Mapping[str, Any]:
    """Do a complete handshake in memory, and return the server's certificate."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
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
