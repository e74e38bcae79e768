"""The variables and files that make unchanged programs work with the proxy."""

import binascii
import contextlib
import hashlib
import struct
from collections.abc import Mapping
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.secret_store import download_mode
from prism_contract.downloads import Mode

TRUST_DIRECTORY: Final = "/run/prism"
#: The CA bundle in the sandbox: the public authorities, and the sandbox's own authority.
CERTIFICATES: Final = f"{TRUST_DIRECTORY}/ca-certificates.crt"
#: The same authorities for Java, which cannot read that file.
_JAVA_STORE: Final = f"{TRUST_DIRECTORY}/ca-certificates.jks"
_APT_CONFIG: Final = f"{TRUST_DIRECTORY}/apt.conf"
_APT_KEY: Final = f"{TRUST_DIRECTORY}/apt-key"
_WGETRC: Final = f"{TRUST_DIRECTORY}/wgetrc"
_VARIABLES: Final = dict.fromkeys(
    (
        "SSL_CERT_FILE",  # OpenSSL, Go, Rust, Ruby, PHP, and Python without requests
        "CURL_CA_BUNDLE",
        "REQUESTS_CA_BUNDLE",  # requests and pip in Python
        "GIT_SSL_CAINFO",
        "NODE_EXTRA_CA_CERTS",
        "DENO_CERT",
        "AWS_CA_BUNDLE",
        "PIP_CERT",  # this one and the next also replace a setting in the image
        "NPM_CONFIG_CAFILE",
        "CARGO_HTTP_CAINFO",
        "CONDA_SSL_VERIFY",
        "MAMBA_SSL_VERIFY",
    ),
    CERTIFICATES,
) | {"APT_CONFIG": _APT_CONFIG, "SYSTEM_WGETRC": _WGETRC}
#: JAVA_TOOL_OPTIONS is not used, because each JVM would print it, which breaks tests that read the
#: output of `java -version`.
#: Scripts often replace MAVEN_OPTS, and old Maven wrappers do not read MAVEN_DEBUG_OPTS.
_OPTIONS: Final = dict.fromkeys(
    ("MAVEN_OPTS", "MAVEN_DEBUG_OPTS", "GRADLE_OPTS"), f"-Djavax.net.ssl.trustStore={_JAVA_STORE}"
)
#: Limit for the certificates of an image, which is untrusted. Real systems have about 150.
_JAVA_CERTIFICATES_MAX: Final = 1000

#: The package indexes in a recording are meant to be used after they expire. APT::Key::GPGVCommand
#: is not used, because the apt of Debian 13 would then need gpgv, which its images lack.
_APT_FOR_RECORDINGS: Final = f"""\
Acquire::Check-Valid-Until "false";
Dir::Bin::apt-key "{_APT_KEY}";
"""
_APT_KEY_SCRIPT: Final = r"""#!/bin/sh
# A recording outlives the keys of its repositories. For apt, which reads the results of gpgv from
# descriptor 3, a correct signature stays good after its key has expired.
case " $* " in *" --status-fd 3 "*) ;; *) exec /usr/bin/apt-key "$@" ;; esac
results=$(/usr/bin/apt-key "$@" 3>&1 >&2)
status=$?
printf '%s\n' "$results" | sed 's/^\(.GNUPG:.\) EXPKEYSIG /\1 GOODSIG /' >&3
exit $status
"""


def has_proxy(spec: sandbox_pb2.SandboxSpec) -> bool:
    """Return whether HTTPS requests of a sandbox pass the proxy."""
    has_hosts = spec.model.startswith("https:") or any(use.hosts for use in spec.secrets)
    return has_hosts or download_mode(spec) is not Mode.DIRECT


def trust_variables(spec: sandbox_pb2.SandboxSpec) -> Mapping[str, str]:
    """Return the environment variables that replace those of a sandbox's image."""
    return _VARIABLES if has_proxy(spec) else {}


def trust_options(spec: sandbox_pb2.SandboxSpec) -> Mapping[str, str]:
    """Return the options that are put before the values of some environment variables."""
    return _OPTIONS if has_proxy(spec) else {}


def trust_files(certificates: bytes, mode: Mode) -> dict[str, bytes]:
    """Return the contents of the files in `TRUST_DIRECTORY`, by their paths."""
    texts = {
        _APT_CONFIG: f'Acquire::https::CAInfo "{CERTIFICATES}";\n',
        _WGETRC: f"ca_certificate = {CERTIFICATES}\n",
    }
    if mode in (Mode.RECORD, Mode.REPLAY):
        texts[_APT_CONFIG] += _APT_FOR_RECORDINGS
        texts[_APT_KEY] = _APT_KEY_SCRIPT
    stores = {CERTIFICATES: certificates, _JAVA_STORE: _java_store(certificates)}
    return stores | {path: text.encode() for path, text in texts.items()}


def _java_store(certificates: bytes) -> bytes:
    """Return PEM certificates as a JKS file, which each version of Java reads without a password.

    They come from an image, so they are copied and not parsed.
    """
    entries: list[bytes] = []
    for block in certificates.split(b"-----BEGIN CERTIFICATE-----", _JAVA_CERTIFICATES_MAX)[1:]:
        with contextlib.suppress(binascii.Error):
            data = binascii.a2b_base64(block.partition(b"-")[0])
            # The tag of a trusted certificate, its alias, its date, its type and its size.
            fields = (2, 4, b"%04d" % len(entries), 0, 5, b"X.509", len(data))
            entries.append(struct.pack(">IH4sQH5sI", *fields) + data)
    content = struct.pack(">III", 0xFEEDFEED, 2, len(entries)) + b"".join(entries)
    # The format's checksum, for programs that give Java's default password.
    salt = "changeit".encode("utf-16-be") + b"Mighty Aphrodite"
    return content + hashlib.sha1(salt + content, usedforsecurity=False).digest()
