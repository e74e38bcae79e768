"""Fills the directory of the mirror: this machine's apt and pip download what the tasks need.

This is the only part of the suite that uses the network, and it ends before the first task starts.
Each download happens once on a machine.
"""

import fcntl
import hashlib
import io
import lzma
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections import defaultdict
from collections.abc import Sequence
from email.utils import formatdate
from pathlib import Path
from typing import Final

from tests.rigs.fakes.stand_ins import KEYRING, PYTHON, RELEASE, debian_mirror, stand_in
from tests.rigs.image_builder import ARCHITECTURE, cached
from tests.suite.needs import Needs

_INDEX: Final = f"main/binary-{ARCHITECTURE}/Packages"
#: The versions of glibc for which wheels may be made: 2.17 up to that of the stand-ins.
_PLATFORMS: Final = ("manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 42)))
#: Does what the real installer does: it downloads an archive, and puts uv into ~/.local/bin.
_UV_INSTALLER: Final = """set -e
mkdir -p "$HOME/.local/bin"
curl -sSfL {url} -o "$HOME/.local/uv.tar.gz"
tar -xzf "$HOME/.local/uv.tar.gz" -C "$HOME/.local/bin"
rm "$HOME/.local/uv.tar.gz"
echo 'export PATH="$HOME/.local/bin:$PATH"' >"$HOME/.local/bin/env"
"""


def fill(site: Path, needs: Needs, *, has_small_index: bool, recommends: bool = True) -> None:
    """Create the directory that the mirror serves.

    Args:
        site: The new directory.
        needs: What the tasks install.
        has_small_index: Whether apt's index lists only the downloaded packages, or all of Debian.
        recommends: Whether to download the packages that the needed ones recommend.
    """
    store = cached("mirror-packages-1", _read_index)
    site.mkdir()
    for kind in ("plain", "python") if needs.has_python_image else ("plain",):
        (site / f"image-{kind}").symlink_to(stand_in(kind))
    with (store / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        status = f"-oDir::State::status={stand_in('plain')}/status"
        _unpack_index(store)
        install = (*_apt(store), status, "install", "--download-only", "--yes")
        for names in sorted(needs.debian):
            _download(
                store, install if recommends else (*install, "--no-install-recommends"), names
            )
        for requirements in sorted(needs.python):
            _download(store, _pip(store / "wheels"), requirements)
        for host, version in sorted(needs.uv):
            _write_uv(site, store, host, version)
        _write_debian(site, store, has_small_index)
        _write_python(site, store / "wheels")


def _apt(store: Path) -> tuple[str, ...]:
    """Return an apt-get that has its own sources and state, and changes nothing on this machine."""
    options = {
        "Dir::Etc::SourceList": store / "sources.list",
        "Dir::Etc::SourceParts": store / "empty",
        "Dir::State::Lists": store / "lists",
        "Dir::State::extended_states": store / "states",
        "Dir::Cache": store,
        "Dir::Cache::pkgcache": "pkgcache.bin",
        "Acquire::Languages": "none",
        "Acquire::IndexTargets::deb::Packages::KeepCompressed": "true",
        "Acquire::IndexTargets::deb::Packages::KeepCompressedAs": "xz",
        "APT::Install-Recommends": "true",
        "APT::Sandbox::User": "root",
    }
    return ("apt-get", "-qq", *(f"-o{name}={value}" for name, value in options.items()))


def _pip(wheels: Path) -> tuple[str, ...]:
    """Return a command that downloads only wheels: for sources, pip would run their code here."""
    platforms = (f"--platform={each}_{platform.machine()}" for each in _PLATFORMS)
    return (
        sys.executable,
        "-m",
        "pip",
        "download",
        "--quiet",
        "--only-binary=:all:",
        f"--python-version={PYTHON}",
        *platforms,
        f"--dest={wheels}",
    )


def _read_index(store: Path) -> None:
    for name in ("lists/partial", "archives/partial", "empty", "wheels", "done"):
        (store / name).mkdir(parents=True)
    source = f"deb [signed-by={KEYRING}] {debian_mirror()} {RELEASE} main\n"
    (store / "sources.list").write_text(source)
    subprocess.run((*_apt(store), "update", "--error-on=any"), check=True)


def _unpack_index(store: Path) -> None:
    """Without a plain index, apt unpacks the index again for each package, which takes minutes."""
    [packed] = store.glob("lists/*_Packages.xz")
    if not (plain := packed.with_suffix("")).exists():
        (store / "index.new").write_bytes(lzma.decompress(packed.read_bytes()))
        (store / "index.new").rename(plain)


def _download(store: Path, command: Sequence[str], names: Sequence[str]) -> None:
    """Run a download, unless it has succeeded before. After a failure, the suite goes on."""
    done = store / "done" / hashlib.sha256(repr((command[1:], names)).encode()).hexdigest()
    if done.exists():
        return
    print(f"Downloading {' '.join(names)}", flush=True)
    result = subprocess.run((*command, *names), capture_output=True, text=True, check=False)
    if result.returncode:
        print(f"  not available: {result.stderr.strip().splitlines()[-1]}", flush=True)
    else:
        done.touch()


def _write_debian(site: Path, store: Path, has_small_index: bool) -> None:
    [original] = store.glob("lists/*_Packages.xz")
    packed = original.read_bytes()
    index = lzma.decompress(packed)
    # In the name of a file, apt keeps the epoch of the version, and a mirror does not.
    files = {re.sub(r"_\d+%3a", "_", each.name): each for each in store.glob("archives/*.deb")}
    present = []
    for entry in index.split(b"\n\n"):
        path = entry.partition(b"\nFilename: ")[2].partition(b"\n")[0].decode()
        if file := files.get(path.rpartition("/")[2]):
            present.append(entry + b"\n\n")
            (site / path).parent.mkdir(parents=True, exist_ok=True)
            (site / path).symlink_to(file)
    if has_small_index:
        index = b"".join(present)
        packed = lzma.compress(index)
    release = site / "dists" / RELEASE
    (release / _INDEX).parent.mkdir(parents=True)
    (release / f"{_INDEX}.xz").write_bytes(packed)
    (release / "Release").write_text(
        f"Codename: {RELEASE}\nDate: {formatdate(usegmt=True)}\nComponents: main\n"
        f"Architectures: {ARCHITECTURE}\nSHA256:\n"
        f" {hashlib.sha256(index).hexdigest()} {len(index)} {_INDEX}\n"
        f" {hashlib.sha256(packed).hexdigest()} {len(packed)} {_INDEX}.xz\n"
    )


def _write_python(site: Path, wheels: Path) -> None:
    (site / "packages").symlink_to(wheels)
    pages = defaultdict[str, str](str)
    for wheel in sorted(wheels.glob("*.whl")):
        project = re.sub(r"[_.]+", "-", wheel.name.partition("-")[0]).lower()
        digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
        pages[project] += f'<a href="/packages/{wheel.name}#sha256={digest}">{wheel.name}</a>\n'
    for project, links in pages.items():
        (site / "simple" / project).mkdir(parents=True)
        page = f"<!DOCTYPE html>\n<html><body>\n{links}</body></html>\n"
        (site / "simple" / project / "index.html").write_text(page)


def _write_uv(site: Path, store: Path, host: str, version: str) -> None:
    """Serve the programs of uv's wheel in the way of its installer."""
    kept = store / f"uv-{version or 'newest'}"
    _download(store, _pip(kept), [f"uv=={version}" if version else "uv"])
    archive = kept / "uv.tar.gz"
    if not archive.exists():
        [wheel] = kept.glob("*.whl")
        unfinished = archive.with_suffix(".new")
        with zipfile.ZipFile(wheel) as source, tarfile.open(unfinished, "w:gz") as target:
            for name in source.namelist():
                if name.endswith(("/scripts/uv", "/scripts/uvx")):
                    content = source.read(name)
                    member = tarfile.TarInfo(os.path.basename(name))
                    member.mode = 0o755
                    member.size = len(content)
                    target.addfile(member, io.BytesIO(content))
        unfinished.rename(archive)
    folder = Path("uv", version)
    (site / folder).mkdir(parents=True, exist_ok=True)
    shutil.copy(archive, site / folder)
    url = f"https://{host}/{folder}/{archive.name}"
    (site / folder / "install.sh").write_text(_UV_INSTALLER.format(url=url))
