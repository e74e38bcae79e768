"""Creates certificates for daemons with the user's own certificate authority."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509

from prism_client.atomic_files import write_atomically
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import validate_name
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base import certificates
from prism_daemon_base.certificates import CLOCK_SKEW, Validity

#: Files of an authority. The key can sign certificates, so it must not be on the nodes.
CERTIFICATE: Final = "ca.pem"
KEY: Final = "ca-key.pem"


def create_authority(directory: Path, days: int) -> Path:
    """Create a certificate authority, and return the path of its certificate.

    Raises:
        InvalidArgumentError: The directory already contains a certificate authority.
        OSError: A file cannot be written.
    """
    if (directory / KEY).exists() or (directory / CERTIFICATE).exists():
        raise InvalidArgumentError(
            f"{directory} has a certificate authority already: use it, or choose a new directory"
        )
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority = certificates.create_cluster_authority(days)
    _write(authority, directory / KEY, directory / CERTIFICATE)
    return directory / CERTIFICATE


def issue(directory: Path, name: str, hosts: Sequence[str], days: int) -> Path:
    """Create a certificate with a new key, and return its path. An earlier one is replaced.

    Args:
        directory: The directory of the certificate authority. The new files are written there.
        name: A role such as `control`, `agent/NODE` for the agent of one node, or `agent/OLD/NEW`
            for a node that is being renamed.
        hosts: Other host names and IP addresses for which the certificate is valid.
        days: The number of days for which the certificate is valid.

    Raises:
        InvalidArgumentError: A name is invalid, or the directory has no valid authority.
        OSError: A file cannot be read or written.
    """
    role, nodes = _parse(name)
    names = [role.certified_name, *(f"{node}.{role.certified_name}" for node in nodes)]
    alternative_names = [*map(x509.DNSName, names), *map(_host, hosts)]
    try:
        authority = certificates.read_authority(
            (directory / KEY).read_bytes(), (directory / CERTIFICATE).read_bytes()
        )
    except FileNotFoundError as error:
        raise InvalidArgumentError(
            f"{error.filename} does not exist: create an authority with "
            f"`prismctl cert init {directory}`"
        ) from None
    except (ValueError, TypeError) as error:
        raise InvalidArgumentError(f"{directory}: the authority cannot be read: {error}") from None
    if authority.certificate.not_valid_after_utc < datetime.now(UTC):
        raise InvalidArgumentError(
            f"{directory}: the authority has expired: create a new one with `prismctl cert init`"
        )
    issued = certificates.issue(
        authority,
        role.value,
        alternative_names,
        Validity(timedelta(days=days), CLOCK_SKEW),
        [certificates.SERVER, certificates.CLIENT],
    )
    # Names of nodes cannot contain "_", so it separates two names without ambiguity.
    file = "-".join([role.value, *(["_".join(nodes)] if nodes else [])])
    if file.endswith("-key"):  # it would be the name of another certificate's key
        file += "_"
    path = directory / f"{file}.pem"
    _write(issued, directory / f"{file}-key.pem", path)
    return path


def _parse(name: str) -> tuple[PeerRole, list[str]]:
    """Return the role and the nodes in the name of a certificate."""
    role_name, *nodes = name.split("/")
    if role_name != PeerRole.AGENT.value and name != PeerRole.CONTROL.value:
        raise InvalidArgumentError(
            f"NAME: {name!r} is not valid; use control, agent or agent/NODE; clients need no "
            "certificate"
        )
    return PeerRole(role_name), [validate_name(node, "NAME") for node in nodes]


def _host(host: str) -> x509.GeneralName:
    try:
        return certificates.host_name(host)
    except ValueError as error:
        raise InvalidArgumentError(f"--host: {error}") from None


def _write(pair: certificates.Pair, key_path: Path, certificate_path: Path) -> None:
    """Write both files before either gets its name, so that a full disk changes neither."""
    with write_atomically(certificate_path) as certificate:
        certificate.write(pair.certificate_pem())
        certificate.flush()
        with write_atomically(key_path) as key:
            key.write(pair.key_pem())
