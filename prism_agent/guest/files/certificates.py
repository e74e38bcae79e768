"""Writes the CA bundle of a sandbox: the certificate authorities that its programs trust."""

import logging
from pathlib import Path
from typing import Final

from prism_agent.guest.files.base import Files
from prism_agent.network.proxy.trust import CERTIFICATES, TRUST_DIRECTORY, trust_files
from prism_contract.downloads import Mode
from prism_contract.errors import NotServedError, PrismError
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: The paths at which Linux distributions store their CA bundle.
_BUNDLE_PATHS: Final = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine, Arch
    "/etc/pki/tls/certs/ca-bundle.crt",  # Fedora, Red Hat
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",
)
#: A larger CA bundle in a sandbox is not used, and causes a warning.
_BYTES_MAX: Final = 4 * 1024 * 1024


async def write_certificates(files: Files, proxy_ca: bytes, image_bundle: str, mode: Mode) -> None:
    """Write the CA bundle: the proxy's certificate, and those that the image already trusts.

    Args:
        files: The files of the sandbox.
        proxy_ca: The certificate of the proxy's authority for this sandbox.
        image_bundle: The image's SSL_CERT_FILE; if empty, use the bundle of its distribution.
        mode: How the downloads of the sandbox are served.

    Raises:
        PrismError: The file cannot be written.
    """
    for path in (image_bundle, *_BUNDLE_PATHS):
        if public := await _read(files, path):
            break
    else:  # the image has no certificates: use the node's bundle
        public = await run_in_thread(_read_node_bundle)
    await files.make_directory(TRUST_DIRECTORY, True, 0o755)
    for path, content in trust_files(proxy_ca + public, mode).items():
        file = await files.create(path)
        await file.write(content)
        await file.finish(0o755 if content.startswith(b"#!") else 0o644, None, {})


def _read_node_bundle() -> bytes:
    contents = (Path(path).read_bytes() for path in _BUNDLE_PATHS if Path(path).exists())
    return next(filter(None, contents), b"")


async def _read(files: Files, path: str) -> bytes:
    """Return the content of a file in the sandbox; empty if there is none or it is too large."""
    if path in ("", CERTIFICATES):
        return b""
    content = b""
    try:
        async for block in files.read(path):
            content += block
            if len(content) > _BYTES_MAX:
                # With an error, a sandbox could keep its copies from starting.
                logger.warning("the CA bundle %r of a sandbox is too large, and is not used", path)
                return b""
    except NotServedError:
        raise
    except PrismError:
        return b""
    return content
