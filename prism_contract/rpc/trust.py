"""How a client that has only a token learns which certificate authority to trust (docs/adr/0122).

A token of a cluster with TLS ends with the fingerprint of the cluster's certificate authority. The
client downloads the authority's certificate over an unverified connection, and compares it with the
fingerprint. Only if they match does it send the token. k3s and Docker Swarm do the same.
"""

import errno
import hashlib
import re
import ssl
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

import grpc

from prism_contract.addresses import parse_address
from prism_contract.errors import PrismError
from prism_contract.rpc.connecting import open_connection
from prism_contract.text_files import read_text

#: Each TLS port responds to this HTTP/1 request with the certificate of its certificate authority.
AUTHORITY_REQUEST: Final = b"GET /ca.pem HTTP/1."
_PEM: Final = re.compile(
    rb"-----BEGIN CERTIFICATE-----\r?\n[A-Za-z0-9+/=\r\n]+-----END CERTIFICATE-----"
)
#: The client stops reading after this much without a certificate. The server is not trusted yet.
_RESPONSE_BYTES_MAX: Final = 16 * 1024
#: A bundle of all public authorities, with their descriptions, has about 1 MiB.
_PEM_BYTES_MAX: Final = 16 * 2**20


class UntrustedError(PrismError):
    """A server does not use TLS, or does not have the expected certificate authority."""

    reason = "NOT_TRUSTED"


@dataclass(frozen=True)
class Authorities:
    """The authorities that a caller without a certificate trusts.

    Attributes:
        pem: Their certificates.
    """

    pem: bytes

    @classmethod
    def read(cls, path: str) -> "Authorities":
        """Return the authorities in a file.

        Raises:
            OSError: The file cannot be read, or contains no certificates.
            TextFileError: The file is not text.
        """
        found = cls(b"".join(certificates_in(read_pem(path))))
        try:
            _ = found.context
        except (ssl.SSLError, ValueError):
            raise OSError(errno.EINVAL, "wrong content") from None
        return found

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return credentials for a channel."""
        return grpc.ssl_channel_credentials(self.pem)

    @cached_property
    def context(self) -> ssl.SSLContext:
        """The TLS context for connections without gRPC."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.pem.decode())
        return context


def read_pem(path: str) -> bytes:
    """Return a PEM file without a byte order mark, which gRPC's TLS library does not skip.

    Raises:
        OSError: The file cannot be read.
        TextFileError: The file is not text.
    """
    # The comments between the certificates can have any encoding.
    text = read_text(path, bytes_max=_PEM_BYTES_MAX, keeps_bytes=True)
    return text.encode(errors="surrogateescape")


class ServerCertificates(NamedTuple):
    """The certificates that a server presents to any client. They are not verified.

    Attributes:
        authority: The certificate of its authority, in PEM.
        certificate: The server's own certificate, in DER. The handshake proved that it has the key.
    """

    authority: bytes
    certificate: bytes


def certificates_in(pem: bytes) -> list[bytes]:
    """Split a PEM text into its certificates."""
    return [each + b"\n" for each in _PEM.findall(pem)]


def fingerprint_of(certificate: bytes) -> str:
    """Return the fingerprint of one certificate in PEM.

    Raises:
        ValueError: The text is not a certificate.
    """
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate.decode())).hexdigest()[:32]


async def fetch_certificates(address: str) -> ServerCertificates:
    """Return the certificates that a server presents. The caller must set a timeout.

    Raises:
        OSError: The server cannot be reached.
        UntrustedError: The server does not use TLS, or is not a Prism daemon.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    server = parse_address(address, "address")
    try:
        reader, writer = await open_connection(server.host, server.port, ssl=context)
    except (ssl.SSLError, ConnectionResetError):
        raise UntrustedError(f"{address} does not use TLS") from None
    try:
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.write(AUTHORITY_REQUEST + b"0\r\n\r\n")
        response = b""
        while not (found := certificates_in(response)) and len(response) < _RESPONSE_BYTES_MAX:
            if not (data := await reader.read(_RESPONSE_BYTES_MAX)):
                break
            response += data
        fingerprint_of(found[0])
    except (IndexError, ValueError):
        raise UntrustedError(f"{address} responds, but is not a Prism daemon") from None
    finally:
        writer.transport.abort()
    return ServerCertificates(found[0], certificate)


async def fetch_authority(address: str, fingerprint: str) -> Authorities:
    """Download the certificate authority with a fingerprint. The caller must set a timeout.

    Raises:
        OSError: The server cannot be reached.
        UntrustedError: The server does not have this certificate authority.
    """
    authority = (await fetch_certificates(address)).authority
    if fingerprint_of(authority) != fingerprint:
        raise UntrustedError(
            f"{address} belongs to another cluster than the token: it has another certificate "
            "authority"
        )
    return Authorities(authority)
