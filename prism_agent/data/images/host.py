"""The image `host`: the node's own system directories, and generated files without secrets.

Sandboxes share the node's /usr. The rest of their root directory is built once in the agent's data
directory: a small /etc, and what package managers need.

The root directory of a container has no idmapped mounts. There the agent uses a copy of the system
directories, and each release of the container image leaves one of about 300 MB.
"""

import hashlib
import os
import re
import shutil
import stat
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from prism_agent.data.images.image import Image, ImageConfig
from prism_agent.data.images.packaged_files import find_packaged_files
from prism_agent.linux.mounts import is_overlay
from prism_agent.linux.user_namespace import owner_in_sandboxes
from prism_agent.storage.directory import sync_path
from prism_agent.storage.journal import boot_id
from prism_contract.names import HOST_IMAGE
from prism_contract.numerals import is_integer, parse_integer
from prism_daemon_base.exposure import SYSTEM_DIRECTORIES

#: The node's record of installed packages, so that package managers work in the sandbox.
_DPKG_DIRECTORY: Final = Path("/var/lib/dpkg")
#: Id of the user `sandbox`, who may not change the system's files.
USER_ID: Final = 1000

#: The node's system users below this id are the same on all machines of a distribution.
_SYSTEM_IDS_MAX: Final = 100
_SYSTEM_NAMES: Final = ("_apt", "nobody", "nogroup")
#: The id of the group `shadow` in Debian.
_SHADOW_GROUP: Final = 42
_NSSWITCH: Final = """passwd: files
group: files
shadow: files
hosts: files dns
networks: files
protocols: files
services: files
"""
#: Files of the node's /etc that programs need, even if they are generated or were changed. None
#: holds secrets; /etc/ssl/private is not copied. `find_packaged_files` adds unchanged package
#: files.
_COPIED_ETC_FILES: Final = (
    "adduser.conf", "alternatives", "apt/keyrings", "apt/preferences.d", "apt/sources.list",
    "apt/sources.list.d", "apt/trusted.gpg.d", "bash.bashrc", "ca-certificates.conf",
    "debconf.conf", "debian_version", "default/useradd", "deluser.conf", "dpkg", "fonts",
    "inputrc", "java-*-openjdk", "ld.so.cache", "ld.so.conf", "ld.so.conf.d", "locale.alias",
    "localtime", "login.defs", "magic", "magic.mime", "mime.types", "networks", "os-release",
    "pam.conf", "pam.d", "perl", "profile", "protocols", "python3*", "security", "services", "sgml",
    "shells", "skel", "ssl/certs", "ssl/openssl.cnf", "terminfo", "timezone", "xml",
)  # fmt: skip
_ETC: Final = Path("/etc")
_UCF: Final = Path("/var/lib/ucf/hashfile")
#: Empty directories of the root directory, with their modes.
_DIRECTORIES: Final = {
    "home": 0o755,
    "media": 0o755,
    "mnt": 0o755,
    "opt": 0o755,
    "root": 0o700,
    "run": 0o755,
    "run/lock": 0o1777,
    "srv": 0o755,
    "tmp": 0o1777,
    "var": 0o755,
    "var/cache": 0o755,
    "var/cache/apt": 0o755,
    "var/cache/apt/archives": 0o755,
    "var/cache/apt/archives/partial": 0o755,
    "var/lib": 0o755,
    "var/lib/apt": 0o755,
    "var/lib/apt/lists": 0o755,
    "var/lib/apt/lists/partial": 0o755,
    "var/lib/dpkg": 0o755,
    "var/log": 0o755,
    "var/log/apt": 0o755,
    "var/mail": 0o755,
    "var/spool": 0o755,
    "var/tmp": 0o1777,
    "workspace": 0o755,
}
#: Name prefix of the copies of the system directories.
_COPY_PREFIX: Final = "system-"
#: Name prefix of the directories with the copies of /etc.
_ROOT_PREFIX: Final = "host-"
#: A password in a URL.
_URL_PASSWORD: Final = re.compile(rb"://[^/\s]*@")
_LINKS: Final = {"etc/mtab": "/proc/mounts", "var/run": "/run", "var/lock": "/run/lock"}


def load_host_image(cache: Path) -> Image:
    """Return the image `host`. If the node's /etc has changed, its files are built again.

    Args:
        cache: Directory for generated files.

    Raises:
        OSError: The files cannot be built.
    """
    directories = {}
    links = dict(_LINKS)
    for name in SYSTEM_DIRECTORIES:
        path = Path(name)
        if path.is_symlink():  # on Debian, /bin links to usr/bin
            links[name.lstrip("/")] = str(path.readlink())
        elif path.is_dir():
            directories[name] = path
    if _DPKG_DIRECTORY.is_dir():
        directories[str(_DPKG_DIRECTORY)] = _DPKG_DIRECTORY
    if is_overlay(Path("/usr")):
        directories = _copy_directories(directories, cache)
    listed = [path for name in _COPIED_ETC_FILES for path in _ETC.glob(name)]
    listed += (_ETC / name for name in find_packaged_files(_ETC, _DPKG_DIRECTORY, _UCF))
    sources = {str(path.relative_to(_ETC)): path for path in listed if _is_public(path)}
    generated = _generated_files()
    # The files are not synced, so they are valid only until the next reboot.
    layout = (directories, links, owner_in_sandboxes(0), boot_id())
    digest = _digest(sources, generated, layout)
    root = _build_once(
        cache / f"{_ROOT_PREFIX}{digest}",
        lambda draft: _fill(draft, sources, generated, directories, links),
    )
    config = ImageConfig(environment={"LANG": "C.UTF-8"}, working_directory="/workspace")
    return Image(HOST_IMAGE, "", (root,), config, directories)


def empty_directory(image: Image) -> Path:
    """Return an empty directory on the file system with the generated files of the image `host`."""
    (root,) = (it for it in image.layers if isinstance(it, Path))
    return root / "mnt"


def _copy_directories(directories: Mapping[str, Path], cache: Path) -> dict[str, Path]:
    """Copy the system directories of a container, once for each set of installed packages.

    The directories are on an overlay, where the kernel cannot map file owners to a sandbox's ids.
    """
    installed = _DPKG_DIRECTORY / "status"
    status = (installed if installed.exists() else Path("/usr/bin")).stat()
    stamp = f"{status.st_size}-{status.st_mtime_ns}"

    def fill(draft: Path) -> None:
        for name, path in directories.items():
            target = draft / name.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            command = ["/bin/cp", "-a", "--", str(path), str(target)]
            done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
            if done.returncode != 0:
                raise OSError(f"cannot copy {path} for sandboxes: {done.stderr.strip()[-300:]}")
        sync_path(draft)  # the copy is still used after a power failure

    copy = _build_once(cache / f"{_COPY_PREFIX}{stamp}", fill)
    return {name: copy / name.lstrip("/") for name in directories}


def remove_old_copies(image: Image, cache: Path) -> None:
    """Remove the copies of /etc and of system directories from before the node was updated.

    Call this only while no sandbox uses the image.

    Args:
        image: The image `host`.
        cache: The directory of `load_host_image`.
    """
    used = [it for it in (*image.layers, *image.directories.values()) if isinstance(it, Path)]
    for copy in (*cache.glob(f"{_COPY_PREFIX}*"), *cache.glob(f"{_ROOT_PREFIX}*")):
        if not any(path.is_relative_to(copy) for path in used):
            shutil.rmtree(copy, ignore_errors=True)


def _generated_files() -> dict[str, str]:
    """Return the files of /etc that are not copies, by their names."""
    owners = _owners_in_packages()
    users = _system_entries(_ETC / "passwd", owners)
    groups = _system_entries(_ETC / "group", owners)
    users.append("sandbox:x:1000:1000:sandbox:/workspace:/bin/bash")
    groups.append("sandbox:x:1000:")
    names = [entry.split(":")[0] for entry in users]
    return {
        "passwd": "".join(f"{entry}\n" for entry in users),
        "group": "".join(f"{entry}\n" for entry in groups),
        # No user has a password. `*` also keeps programs from asking for one.
        "shadow": "".join(f"{name}:*:19000:0:99999:7:::\n" for name in names),
        "gshadow": "".join(f"{entry.split(':')[0]}:*::\n" for entry in groups),
        "sudoers": "root ALL=(ALL:ALL) ALL\nsandbox ALL=(ALL:ALL) NOPASSWD: ALL\n"
        "@includedir /etc/sudoers.d\n",
        "nsswitch.conf": _NSSWITCH,
        "hosts": "127.0.0.1 localhost\n::1 localhost\n",
        "hostname": "sandbox\n",
        "environment": "",  # the node's file can hold passwords
        "resolv.conf": "",
        "gitconfig": "[safe]\n\tdirectory = *\n",
    }


def _owners_in_packages() -> set[str]:
    """Return the users and groups without which dpkg refuses to install packages."""
    overrides = _DPKG_DIRECTORY / "statoverride"
    if not overrides.is_file():
        return set()
    lines = overrides.read_text(encoding="utf-8", errors="replace").splitlines()
    return {name for line in lines for name in line.split()[:2]}


def _system_entries(file: Path, names: set[str]) -> list[str]:
    """Return the lines of a passwd or group file for the users that all machines have.

    The members of groups are left out, because they are user accounts of this node.

    Args:
        file: The file.
        names: Further names to return.
    """
    entries = []
    for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
        fields = line.split(":")
        if len(fields) < 4 or not is_integer(fields[2]) or fields[0] == "sandbox":
            continue
        if parse_integer(fields[2]) < _SYSTEM_IDS_MAX or fields[0] in names.union(_SYSTEM_NAMES):
            fields[1] = "x"  # a node without shadow files has password hashes here
            entries.append(":".join(fields if len(fields) > 4 else (*fields[:3], "")))
    return entries


def _fill(
    draft: Path,
    sources: Mapping[str, Path],
    generated: Mapping[str, str],
    directories: Mapping[str, Path],
    links: Mapping[str, str],
) -> None:
    etc = draft / "etc"
    etc.mkdir()
    for name, path in sources.items():
        # A link that was copied can lead out of the draft, or to nothing.
        if not any((etc / each).is_symlink() for each in Path(name).parents):
            _copy(path, etc / name)
    for name, content in generated.items():
        (etc / name).unlink(missing_ok=True)
        (etc / name).write_text(content, encoding="utf-8")
    for path in (etc / "apt").rglob("*"):
        # The address of a package server can contain a password.
        if path.is_file() and not path.is_symlink() and _URL_PASSWORD.search(path.read_bytes()):
            path.unlink()
    if (etc / "apt").is_dir():
        (etc / "apt/apt.conf.d").mkdir(exist_ok=True)  # otherwise apt prints a warning
    for directory, _, files in os.walk(etc):
        Path(directory).chmod(0o755)
        for name in files:
            path = Path(directory) / name
            if not path.is_symlink():
                path.chmod(0o755 if path.stat().st_mode & stat.S_IXUSR else 0o644)
    for name, mode in _DIRECTORIES.items():
        (draft / name).mkdir(exist_ok=True)
        (draft / name).chmod(mode)
    for name in directories:
        (draft / name.lstrip("/")).mkdir(parents=True, exist_ok=True)
    for name, target in links.items():
        (draft / name).symlink_to(target)
    if os.geteuid() == 0:
        root, shadow, user = map(owner_in_sandboxes, (0, _SHADOW_GROUP, USER_ID))
        for path in (draft, *draft.rglob("*")) if root else ():
            os.lchown(path, root, root)
        (etc / "sudoers").chmod(0o440)
        for name in ("shadow", "gshadow"):
            (etc / name).chmod(0o640)
            os.chown(etc / name, root, shadow)
        os.chown(draft / "workspace", user, user)
    draft.chmod(0o755)


def _digest(sources: Mapping[str, Path], generated: Mapping[str, str], layout: object) -> str:
    text = repr((sorted(generated.items()), layout, _DIRECTORIES))
    digest = hashlib.sha256(text.encode())
    paths = {*map(str, sources.values())}
    for source in sources.values():
        for parent, directories, files in os.walk(source):
            paths.update(f"{parent}/{name}" for name in (*directories, *files))
    for path in sorted(paths):
        try:
            status = os.lstat(path)
        except OSError:
            continue
        digest.update(
            os.fsencode(f"{path} {status.st_mode} {status.st_size} {status.st_mtime_ns}\n")
        )
    return digest.hexdigest()[:16]


def _copy(source: Path, target: Path) -> None:
    """Copy a file or a directory tree, without files that not everybody can read."""
    if os.path.lexists(target) and not source.is_dir():
        return  # already copied with its directory
    if source.is_symlink():
        target.parent.mkdir(parents=True, exist_ok=True)
        target.symlink_to(source.readlink())
    elif source.is_dir():
        shutil.copytree(source, target, symlinks=True, ignore=_unreadable, dirs_exist_ok=True)
    elif source.is_file() and not _unreadable(str(source.parent), [source.name]):
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)


def _is_public(path: Path) -> bool:
    """Return whether everybody can read a path in /etc, and each directory on the way to it."""
    if path == _ETC:
        return True
    return not _unreadable(str(path.parent), [path.name]) and _is_public(path.parent)


def _unreadable(directory: str, names: list[str]) -> list[str]:
    """Return the names of special files, and of files that not everybody can read."""
    excluded = []
    for name in names:
        path = Path(directory) / name
        if path.is_symlink():
            continue
        try:
            mode = path.stat().st_mode
        except OSError:
            excluded.append(name)
            continue
        needed = stat.S_IROTH | (stat.S_IXOTH if stat.S_ISDIR(mode) else 0)
        if mode & needed != needed or not (path.is_file() or path.is_dir()):
            excluded.append(name)
    return excluded


def _build_once(target: Path, fill: Callable[[Path], None]) -> Path:
    """Return a directory; build it first if it does not exist. It appears when it is complete.

    Args:
        target: The directory. Its name should contain a digest of what it is built from.
        fill: Writes the contents into the empty directory that it is given.
    """
    if not target.is_dir():
        draft = target.parent / ".new"
        target.parent.mkdir(mode=0o700, exist_ok=True)
        shutil.rmtree(draft, ignore_errors=True)
        draft.mkdir()
        try:
            fill(draft)
            draft.rename(target)
        finally:
            shutil.rmtree(draft, ignore_errors=True)
    return target
