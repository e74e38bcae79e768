"""The certificate authority that the control nodes make for themselves (docs/adr/0122).

Each control node stores the CA key in its data directory, and signs its own certificate with it.
"""

import asyncio
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography import x509

from prism_contract.errors import StartupError
from prism_contract.rpc import tls
from prism_contract.rpc.tls import CertificateFiles, PeerRole
from prism_daemon_base import certificates
from prism_daemon_base.certificates import CLIENT, DEFAULT_VALIDITY, RENEW_S, SERVER
from prism_daemon_base.files import write_atomically

logger = logging.getLogger(__name__)

#: All tokens contain the fingerprint of the authority, so it must outlive the cluster, also if
#: the clock says 1970 when it is made.
_AUTHORITY_DAYS: Final = 150 * 365
#: First line of the CA file if the CA came from a running cluster.
_FINAL_MARKER: Final = b"# of a cluster\n"
#: How often to check whether this control node's certificate must be replaced. It can expire at
#: once when a slow clock is set.
_RENEWAL_CHECK_INTERVAL_S: Final = 5.0


class OwnAuthority:
    """The files in the directory `tls`. Creates an authority if there is none, and enables TLS.

    Args:
        data_dir: The data directory.
        hosts: Names and addresses of this machine. Only gRPC clients other than Prism's need them.

    Attributes:
        file: Contains the key and the certificate of the authority. The other files are derived
            from it.

    Raises:
        StartupError: The files cannot be read or written.
    """

    def __init__(self, data_dir: Path, hosts: Iterable[str]) -> None:
        directory = data_dir / "tls"
        self.file = directory / "authority.pem"
        self._files = CertificateFiles(
            *(str(directory / name) for name in ("control.pem", "control-key.pem", "ca.pem"))
        )
        self._names: list[x509.GeneralName] = [x509.DNSName(PeerRole.CONTROL.certified_name)]
        for host in dict.fromkeys((*hosts, "localhost", "127.0.0.1")):
            with suppress(ValueError):
                self._names.append(certificates.host_name(host))
        try:
            directory.mkdir(mode=0o700, exist_ok=True)
            if not self.file.exists():
                new = certificates.create_cluster_authority(_AUTHORITY_DAYS)
                write_atomically(self.file, new.key_pem() + new.certificate_pem(), durable=True)
            self._issue()
        except (OSError, ValueError, TypeError) as error:
            raise StartupError(f"--data-dir: {self.file}: {error}") from None
        self._identity = tls.set_identity(PeerRole.CONTROL, self._files)
        #: Why the last renewal has failed, to log that only once.
        self._renewal_error: str | None = None

    @property
    def is_final(self) -> bool:
        """Whether a running cluster has given this authority to this control node."""
        return self.file.read_bytes().startswith(_FINAL_MARKER)

    def export(self) -> bytes:
        """Return the key and the certificate, for another control node."""
        return self.file.read_bytes().removeprefix(_FINAL_MARKER)

    def adopt(self, exported: bytes, *, is_final: bool) -> None:
        """Replace the authority by that of another control node.

        Raises:
            ValueError: The text is not a key with its certificate.
            OSError: A file cannot be written.
        """
        pair = certificates.read_authority(exported, exported)
        content = pair.key_pem() + pair.certificate_pem()
        write_atomically(self.file, _FINAL_MARKER + content if is_final else content, durable=True)
        self._issue()
        self._identity.reload()

    async def keep_renewed(self) -> None:
        """Replace the certificate of this control node before it expires, until cancelled."""
        while True:
            await asyncio.sleep(_RENEWAL_CHECK_INTERVAL_S)
            self.renew_if_due()

    def renew_if_due(self) -> None:
        """Replace the certificate of this control node if it expires soon."""
        if self._identity.current().expire_time_s - time.time() > RENEW_S:
            return
        try:
            self._issue()
        except (OSError, ValueError) as error:
            if str(error) != self._renewal_error:
                logger.warning("the certificate expires soon, and cannot be renewed: %s", error)
            self._renewal_error = str(error)
        else:
            self._renewal_error = None
            self._identity.reload()

    def _issue(self) -> None:
        content = self.file.read_bytes()
        authority = certificates.read_authority(content, content)
        own = certificates.issue(
            authority, "control", self._names, DEFAULT_VALIDITY, (SERVER, CLIENT)
        )
        for path, text in (
            (self._files.authorities, authority.certificate_pem()),
            (self._files.key, own.key_pem()),
            (self._files.certificate, own.certificate_pem()),
        ):
            # These files need no fsync, because each start writes them again.
            write_atomically(Path(path), text, durable=False)
