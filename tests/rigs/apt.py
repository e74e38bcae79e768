"""A repository with one Debian package, and a script that downloads it with the real apt."""

import hashlib
import tempfile
import time
from email.utils import formatdate
from pathlib import Path

from tests.rigs.programs import run_program

APT = "-oDir::Etc::SourceList=/tmp/list -oDir::Etc::SourceParts=/none -oDir::Etc::Parts=/none"
APT += " -oDir::State::status=/tmp/status -oDir::State::lists=/tmp/lists -oDir::Cache=/tmp/apt"


def apt_script(url: str, option: str = "trusted=yes") -> str:
    """Return a script that prints the text in the package."""
    return f"""
        rm -rf /tmp/apt /tmp/lists; mkdir -p /tmp/apt/archives/partial /tmp/lists/partial
        touch /tmp/status; echo 'deb [{option}] {url} ./' > /tmp/list
        apt-get {APT} update >&2; apt-get {APT} install -y --download-only greeting >&2
        dpkg-deb --fsys-tarfile /tmp/apt/archives/greeting*.deb | tar -xO ./greeting
    """


def write_repository(target: Path, valid_days: int, text: str = "hello") -> None:
    """Write the package, and an index that expires in some days."""
    target.mkdir(exist_ok=True)
    control = "Package: greeting\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: a\n"
    with tempfile.TemporaryDirectory() as source:
        Path(source, "DEBIAN").mkdir()
        Path(source, "DEBIAN/control").write_text(control)
        Path(source, "greeting").write_text(f"{text}\n")
        run_program("dpkg-deb", "-b", source, target / "a.deb")
    data = (target / "a.deb").read_bytes()
    digest = hashlib.sha256(data).hexdigest()
    index = f"{control}Filename: ./a.deb\nSize: {len(data)}\nSHA256: {digest}\n".encode()
    (target / "Packages").write_bytes(index)
    date, end = (
        formatdate(time.time() + it * 86400, usegmt=True) for it in (valid_days - 8, valid_days)
    )
    (target / "Release").write_text(
        f"Date: {date}\nValid-Until: {end}\n"
        f"SHA256:\n {hashlib.sha256(index).hexdigest()} {len(index)} Packages\n"
    )
