"""The file in a sandbox with the authorities that its programs trust."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from prism_agent.files.tree import SandboxFiles
from prism_agent.files.writing import PendingFile
from prism_agent.secrets.store import CERTIFICATES
from prism_common.errors import NotServedError, PrismError

#: Where systems have the certificates of public authorities.
_SOURCES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine, Arch
    "/etc/pki/tls/certs/ca-bundle.crt",  # Fedora, Red Hat
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
_BYTES_MAX: Final = 4 * 1024 * 1024


def write_certificates(files: SandboxFiles, own: bytes, chosen: str) -> None:
    """Write the file, with the authorities that programs in the sandbox trust without it.

    Args:
        files: The files of the sandbox.
        own: The certificate to add.
        chosen: The file that the image has chosen; empty: that of its system.

    Raises:
        PrismError: The file cannot be written.
    """
    public = _first(_read(files, path) for path in (chosen, *_SOURCES) if path)
    if not public:  # an image without certificates: those of the node are as good
        public = _first(Path(path).read_bytes() for path in _SOURCES if Path(path).exists())
    files.make_directory(os.path.dirname(CERTIFICATES), True, 0o755)
    file = PendingFile(files, CERTIFICATES)
    file.write(own + public)
    file.finish(0o644, None, {})


def _first(contents: Iterable[bytes]) -> bytes:
    return next(filter(None, contents), b"")


def _read(files: SandboxFiles, path: str) -> bytes:
    """Return the content of a file in the sandbox; empty if there is none or it is too large."""
    if path == CERTIFICATES:
        return b""
    try:
        descriptor, size = files.open_read(path)
    except NotServedError:
        raise
    except PrismError:
        return b""
    if size > _BYTES_MAX:
        return b""
    content = b""
    while len(content) < _BYTES_MAX and (block := os.read(descriptor, _BYTES_MAX)):
        content += block
    return content
