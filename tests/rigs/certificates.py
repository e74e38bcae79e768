"""TLS certificates for tests, made as `prismctl cert` does."""

from pathlib import Path

from prism_cli.access import authority
from prism_contract.rpc.tls import CertificateFiles

DAYS = 825


def make(directory: Path, *names: str, days: int = DAYS) -> None:
    """Create a CA in the directory, and certificates for the names, or the default ones."""
    if not (directory / authority.KEY).exists():
        authority.create_authority(directory, 3650)
    for name in names or ("control", "agent"):
        authority.issue(directory, name, (), days)


def files(directory: Path, name: str) -> CertificateFiles:
    """Return the paths of a certificate, its key and the CA."""
    return CertificateFiles(
        str(directory / f"{name}.pem"),
        str(directory / f"{name}-key.pem"),
        str(directory / "ca.pem"),
    )


def flags(directory: Path, name: str) -> list[str]:
    """Return the `--tls-…` flags of a daemon for a certificate."""
    given = files(directory, name)
    return [
        f"--tls-cert={given.certificate}",
        f"--tls-key={given.key}",
        f"--tls-ca={given.authorities}",
    ]
