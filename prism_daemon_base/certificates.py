"""Creates certificate authorities, and the certificates that they sign."""

import contextlib
import ipaddress
import re
import secrets
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

SERVER: Final = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT: Final = ExtendedKeyUsageOID.CLIENT_AUTH
#: The certificates of a cluster are backdated by this time, so no clock is too slow for them, and
#: none that has signed them was too fast (docs/adr/0122).
CLOCK_SKEW: Final = timedelta(days=100 * 365)
#: No certificate begins earlier. A machine without a clock starts at this time.
_EARLIEST: Final = datetime(1970, 1, 1, tzinfo=UTC)
#: A daemon renews its certificate when it expires within this time.
RENEW_S: Final = 30 * 86_400.0

_HOST: Final = re.compile(r"(\*\.)?([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.)*[a-z0-9-]{1,63}", re.I)
#: Names in this domain prove roles.
_ROLES: Final = ".prism"


class Pair(NamedTuple):
    """A certificate with its key."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    def key_pem(self) -> bytes:
        """Return the key in PEM, unencrypted."""
        return _key_pem(self.key)

    def certificate_pem(self) -> bytes:
        """Return the certificate in PEM."""
        return self.certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


class Validity(NamedTuple):
    """How long a certificate is valid.

    Attributes:
        after: How long the certificate is valid from now on.
        before: How far the certificate is backdated, for machines whose clocks are slow.
    """

    after: timedelta
    before: timedelta


#: Validity of the certificates that a cluster issues itself.
DEFAULT_VALIDITY: Final = Validity(timedelta(days=90), CLOCK_SKEW)


def read_pair(key: bytes, certificate: bytes) -> Pair:
    """Parse a key and its certificate, both in PEM.

    Raises:
        ValueError: The PEM data is invalid, or the key is not an elliptic curve key.
    """
    parsed = serialization.load_pem_private_key(key, None)
    if not isinstance(parsed, ec.EllipticCurvePrivateKey):
        raise ValueError("the key is not one of a Prism authority")
    return Pair(parsed, x509.load_pem_x509_certificate(certificate))


def read_authority(key: bytes, certificates: bytes) -> Pair:
    """Return the certificate authority with this key. `certificates` can contain several.

    Raises:
        ValueError: The PEM data is invalid, or none of the certificates belongs to the key.
    """
    parsed = serialization.load_pem_private_key(key, None)
    if isinstance(parsed, ec.EllipticCurvePrivateKey):
        for each in x509.load_pem_x509_certificates(certificates):
            if each.public_key() == parsed.public_key():
                return Pair(parsed, each)
    raise ValueError("it is not the key of an authority that this process trusts")


def host_name(host: str) -> x509.GeneralName:
    """Return a host name or an IP address as a name for a certificate.

    Raises:
        ValueError: The text is not a host name or an IP address, or the name would prove a role.
    """
    with contextlib.suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(host))
    if not _HOST.fullmatch(host) or len(host) > 253:
        raise ValueError(f"{host!r} is not a host name or an IP address")
    if f".{host.lower()}".endswith(_ROLES):
        raise ValueError(f"{host} would give the certificate another role")
    return x509.DNSName(host)


def create_request() -> tuple[bytes, bytes]:
    """Return a new key, and a certificate signing request for it, both in PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(_name("agent"))
    return (
        _key_pem(key),
        request.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM),
    )


def create_authority(common_name: str, validity: Validity, hosts: Sequence[str] = ()) -> Pair:
    """Return a new authority.

    Args:
        common_name: Name of the authority. Authorities that a process trusts need different names.
        validity: How long the authority's certificate is valid.
        hosts: The only hosts for which the authority can sign certificates; empty means all hosts.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(common_name)
    builder = _builder(name, name, key.public_key(), validity, is_authority=True)
    if hosts:
        limits = x509.NameConstraints([x509.DNSName(host) for host in hosts], None)
        builder = builder.add_extension(limits, critical=True)
    return Pair(key, builder.sign(key, hashes.SHA256()))


def create_cluster_authority(days: int) -> Pair:
    """Return a new authority for the daemons of a cluster."""
    # The name must be unique, because processes distinguish authorities by their names.
    name = f"Prism authority {secrets.token_hex(8)}"
    return create_authority(name, Validity(timedelta(days=days), CLOCK_SKEW))


def issue(
    authority: Pair,
    common_name: str,
    names: Sequence[x509.GeneralName],
    validity: Validity,
    usages: Sequence[x509.ObjectIdentifier],
) -> Pair:
    """Return a certificate with a new key.

    Args:
        authority: The certificate authority that signs the certificate.
        common_name: Display name of the certificate.
        names: The DNS names and IP addresses for which the certificate is valid.
        validity: How long the certificate is valid.
        usages: `SERVER`, `CLIENT`, or both.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    return Pair(key, sign(authority, key.public_key(), common_name, names, validity, usages))


def sign(
    authority: Pair,
    key: CertificatePublicKeyTypes,
    common_name: str,
    names: Sequence[x509.GeneralName],
    validity: Validity,
    usages: Sequence[x509.ObjectIdentifier],
) -> x509.Certificate:
    """Return a certificate for an existing public key. The other arguments are as for `issue`."""
    issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return (
        _builder(
            _name(common_name), authority.certificate.subject, key, validity, is_authority=False
        )
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(issuer_id, critical=False)
        .sign(authority.key, hashes.SHA256())
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "Prism"),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
        ]
    )


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: CertificatePublicKeyTypes,
    validity: Validity,
    *,
    is_authority: bool,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    constraints = x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None)
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(max(now - validity.before, _EARLIEST))
        .not_valid_after(now + validity.after)
        .add_extension(constraints, critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )
