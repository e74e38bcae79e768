"""Issues certificates to the agents of a cluster.

A new machine of a node group gets a certificate that is valid for an hour. Its agent uses that
certificate to request a long-lived one, whose key never leaves the machine. Other agents get their
first certificate with a join token. All agents renew their certificates before expiry.

The name `ID.admission.prism` ties a certificate to one admission of its node. The state says which
admission is valid, so there is no revocation list, which grpcio could not check.
"""

import hashlib
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_control.state.joining import GROUP_ADMISSION
from prism_daemon_base import certificates
from prism_daemon_base.caller import ADMISSION_DOMAIN
from prism_daemon_base.certificates import (
    CLIENT,
    CLOCK_SKEW,
    DEFAULT_VALIDITY,
    SERVER,
    Pair,
    Validity,
)

_INITIAL_VALIDITY: Final = timedelta(hours=1)
_USAGES: Final = (SERVER, CLIENT)


class NodeAuthority:
    """Signs with the key of the authority that this process trusts. It follows changes of the key.

    Args:
        key_file: The file with the key, in PEM format.
        is_own: Whether the control nodes have made the authority themselves.

    Raises:
        StartupError: The file cannot be read, or --tls-ca has no certificate for it.
    """

    def __init__(self, key_file: Path, *, is_own: bool = False) -> None:
        self._key_file = key_file
        self.is_own = is_own
        self._read()

    @property
    def trusted(self) -> bytes:
        """The certificates of the authorities that agents must trust, in PEM."""
        own = tls.current_certificate()
        return b"" if own is None else own.authorities

    def _read(self) -> Pair:
        try:
            return certificates.read_authority(self._key_file.read_bytes(), self.trusted)
        except (OSError, ValueError, TypeError) as error:
            raise StartupError(f"--tls-ca-key: {self._key_file}: {error}") from None

    def new_certificate(self, node: str, start_ms: int) -> dict[str, str]:
        """Return the texts of the files that a machine of a group needs, for `--tls-ca` and so on.

        Args:
            node: The name of the node.
            start_ms: The time within which the machine must start.
        """
        validity = Validity(max(_INITIAL_VALIDITY, timedelta(milliseconds=start_ms)), CLOCK_SKEW)
        names = _names([node], GROUP_ADMISSION)
        issued = certificates.issue(self._read(), "agent", names, validity, _USAGES)
        return {
            "ca": self.trusted.decode(),
            "cert": issued.certificate_pem().decode(),
            "key": issued.key_pem().decode(),
        }

    def sign(self, request: bytes, nodes: Sequence[str], admission: str) -> bytes:
        """Return a certificate for the key of a signing request.

        Args:
            request: The request in PEM. Only its public key is used.
            nodes: The names of the node.
            admission: See `JoinTable.admits`.

        Raises:
            InvalidArgumentError: The request is not valid.
        """
        names = _names(nodes, admission)
        issued = certificates.sign(
            self._read(), _key_of(request), "agent", names, DEFAULT_VALIDITY, _USAGES
        )
        return issued.public_bytes(serialization.Encoding.PEM)


def admission_of(request: bytes) -> str:
    """Return an id that only the owner of the key in a signing request can get.

    Raises:
        InvalidArgumentError: The request is not valid.
    """
    key = _key_of(request).public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(key).hexdigest()[:32]


def _key_of(request: bytes) -> ec.EllipticCurvePublicKey:
    try:
        parsed = x509.load_pem_x509_csr(request)
        key = parsed.public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise ValueError("the key is of another kind than those of Prism")
        if not parsed.is_signature_valid:
            raise ValueError("the request is not signed with its key")
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise InvalidArgumentError(f"request: {error}", field="request") from None
    return key


def _names(nodes: Sequence[str], admission: str) -> list[x509.GeneralName]:
    role = PeerRole.AGENT.certified_name
    names = [role, *(f"{node}.{role}" for node in nodes)]
    if admission:
        names.append(f"{admission}.{ADMISSION_DOMAIN}")
    return list(map(x509.DNSName, names))
