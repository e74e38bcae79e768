"""Stand-ins for the base images of tasks, made of Debian's packages.

There are two: one for images with Python in their name, and one for all others. Both trust the
authority of the mirror, and have /app as their working directory.
"""

import subprocess
import tarfile
from functools import cache, partial
from pathlib import Path
from typing import Final

from tests.rigs.image_builder import DEBIAN_PATH, ImageLayout, cached
from tests.rigs.programs import run_program

RELEASE: Final = "trixie"
#: The version of Python in that release.
PYTHON: Final = "3.13"
KEYRING: Final = "/usr/share/keyrings/debian-archive-keyring.gpg"
_PLAIN: Final = ("ca-certificates", "python3", "tmux")
_PACKAGES: Final = {
    "plain": _PLAIN,
    "python": (*_PLAIN, "python-is-python3", "python3-pip", "python3-venv"),
}
_TRUSTED: Final = "/etc/ssl/certs/ca-certificates.crt"
#: Without these, uv and pip trust only the authorities that they bring along.
_ENVIRONMENT: Final = DEBIAN_PATH | {"SSL_CERT_FILE": _TRUSTED, "PIP_CERT": _TRUSTED}
#: apt is set up as in Debian's own images. The mirror's index has no signature.
_SET_UP: Final = """set -e
cp {authority}/ca.pem "$1/usr/local/share/ca-certificates/mirror.crt"
chroot "$1" update-ca-certificates >/dev/null
cd "$1"
mkdir app
echo 'deb [trusted=yes] {mirror} {release} main' >etc/apt/sources.list
echo 'Acquire::Languages "none"; Acquire::GzipIndexes "true";
Dir::Cache::pkgcache ""; Dir::Cache::srcpkgcache "";' >etc/apt/apt.conf.d/container
echo force-unsafe-io >etc/dpkg/dpkg.cfg.d/container
"""


@cache
def debian_mirror() -> str:
    """Return the URL from which this machine gets Debian's packages."""
    shown = "--format=$(ORIGIN)|$(LABEL)|$(COMPONENT)|$(REPO_URI)"
    command = ("apt-get", "indextargets", shown, "Created-By: Packages")
    for line in subprocess.check_output(command, text=True).splitlines():
        if line.startswith("Debian|Debian|main|"):
            return line.rpartition("|")[2]
    raise RuntimeError("apt has no Debian mirror: run apt-get update")


def authority() -> Path:
    """Return the directory with ca.pem and ca-key.pem, which sign the mirror's certificates."""
    usage = "keyUsage=critical,keyCertSign"
    return cached("mirror-authority-1", lambda path: certify(path / "ca", "-addext", usage))


def certify(stem: Path, *options: str | Path) -> None:
    """Write the certificate STEM.pem and its key STEM-key.pem, with options of `openssl req`."""
    run_program(
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "3650",
        "-subj",
        f"/CN=Mirror of tests: {stem.name[:40]}",
        "-out",
        f"{stem}.pem",
        "-keyout",
        f"{stem}-key.pem",
        *options,
    )


def kind_of(image: str) -> str:
    """Return the name of the stand-in for an image."""
    return "python" if "python" in image else "plain"


def stand_in(kind: str) -> Path:
    """Return an OCI layout. Its file `status` lists the installed packages, as dpkg does."""
    return cached(f"stand-in-{kind}-1", partial(_write, kind))


def _write(kind: str, path: Path) -> None:
    print(f"Building the stand-in '{kind}' from Debian's packages", flush=True)
    root = path / "root.tar"
    set_up = _SET_UP.format(authority=authority(), mirror=debian_mirror(), release=RELEASE)
    if kind == "python":  # as in Python's own images, pip may install into the system
        set_up += f"rm usr/lib/python{PYTHON}/EXTERNALLY-MANAGED\n"
    subprocess.run(
        (
            "mmdebstrap",
            "--quiet",
            "--variant=minbase",
            f"--include={','.join(_PACKAGES[kind])}",
            *(f"--dpkgopt=path-exclude=/usr/share/{each}/*" for each in ("doc", "man", "locale")),
            f"--customize-hook={set_up}",
            "--skip=cleanup/apt/lists",
            '--customize-hook=rm -rf "$1"/var/lib/apt/lists/*',
            f"--keyring={KEYRING}",
            RELEASE,
            root,
            f"deb {debian_mirror()} {RELEASE} main",
        ),
        check=True,
    )
    with tarfile.open(root) as archive:
        status = archive.extractfile("./var/lib/dpkg/status")
        assert status is not None
        (path / "status").write_bytes(status.read())
    ImageLayout(path, level=6).add_image(
        [root.read_bytes()], environment=_ENVIRONMENT, working_directory="/app", command=["bash"]
    )
    root.unlink()
