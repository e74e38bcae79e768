"""Build OCI images for tests without a network.

`busybox_image` takes milliseconds. `debian_image` is a real Debian with apt, sudo, ping and Python;
it is made once per machine, in about a minute. Both are OCI layouts: directories that skopeo reads
as `oci:DIRECTORY:latest`, and that `Registry.push` of `tests/rigs/registry.py` accepts.
"""

import fcntl
import functools
import gzip
import hashlib
import io
import json
import os
import platform
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

BUSYBOX: Final = Path("/bin/busybox")
#: The name of this machine's architecture in OCI images.
ARCHITECTURE: Final = {"x86_64": "amd64", "aarch64": "arm64"}.get(
    platform.machine(), platform.machine()
)
#: Change the number when `debian_image` changes, because the image is kept between test runs.
_DEBIAN: Final = "debian-1"
_DEBIAN_PACKAGES: Final = ("ca-certificates", "iputils-ping", "python3-minimal", "sudo")
_WHOLE_LINUX: Final = "whole-linux-1"
_WHOLE_LINUX_PACKAGES: Final = (
    "bindfs", "bubblewrap", "busybox-static", "dbus", "docker.io", "e2fsprogs", "iproute2",
    "kmod", "netavark", "podman", "procps", "systemd-sysv", "uidmap",
)  # fmt: skip
_CHROMIUM: Final = "chromium-1"
#: Without `chromium-sandbox`, the helper with the rights of root. So only user namespaces are left.
_CHROMIUM_PACKAGES: Final = ("busybox-static", "chromium-headless-shell", "fonts-dejavu-core")
DEBIAN_PATH: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
_APPLETS: Final = (
    "cat chmod chown cp cut date dd df echo env expr false grep head hostname id kill ln ls "
    "mkdir mkfifo mount mv nc ping printf ps pwd readlink rm sed sh sleep sort stat su sync tail "
    "tar touch tr true umount uname wc wget which whoami"
)
_MEDIA: Final = "application/vnd.oci.image"


@dataclass(frozen=True, slots=True)
class Member:
    """A file, directory, link or device of a layer."""

    info: tarfile.TarInfo
    content: bytes = b""


def file(path: str, content: str | bytes = b"", mode: int = 0o644, owner: int = 0) -> Member:
    """Return a regular file; `owner` is its user and group id."""
    data = content.encode() if isinstance(content, str) else content
    return member(path, tarfile.REGTYPE, mode=mode, owner=owner, content=data)


def directory(path: str, mode: int = 0o755, owner: int = 0) -> Member:
    """Return a directory; `owner` is its user and group id."""
    return member(path, tarfile.DIRTYPE, mode=mode, owner=owner)


def link(path: str, target: str) -> Member:
    """Return a symbolic link."""
    return member(path, tarfile.SYMTYPE, mode=0o777, target=target)


def member(
    path: str,
    kind: bytes,
    *,
    mode: int = 0o644,
    owner: int = 0,
    target: str = "",
    content: bytes = b"",
    device: tuple[int, int] = (0, 0),
) -> Member:
    """Return a member of any type of `tarfile`, for hostile layers too."""
    info = tarfile.TarInfo(path)
    info.type = kind
    info.mode = mode
    info.linkname = target
    info.size = len(content)
    info.uid = info.gid = owner
    info.devmajor, info.devminor = device
    return Member(info, content)


def layer(members: Iterable[Member]) -> bytes:
    """Return an uncompressed layer. A file `.wh.NAME` deletes NAME of the layers below."""
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for each in members:
            archive.addfile(each.info, io.BytesIO(each.content))
    return stream.getvalue()


@dataclass(frozen=True)
class ImageLayout:
    """An OCI layout: a directory with the blobs of one or more images.

    Args:
        path: The directory. It is created if necessary.
        level: The level of gzip for layers.
    """

    path: Path
    level: int = 1
    _tags: dict[str, dict[str, Any]] = field(default_factory=dict)

    def add_image(
        self,
        layers: Sequence[bytes],
        *,
        user: str = "",
        environment: Mapping[str, str] | None = None,
        working_directory: str = "",
        entrypoint: Sequence[str] = (),
        command: Sequence[str] = (),
        stop_signal: str = "",
        volumes: Sequence[str] = (),
        architecture: str = ARCHITECTURE,
        created_by: str = "prism tests",
        labels: Mapping[str, str] | None = None,
        tag: str = "latest",
    ) -> dict[str, Any]:
        """Add an image, and return its manifest's descriptor. Layers are compressed here."""
        config = {
            "User": user,
            "Env": [f"{key}={value}" for key, value in (environment or {}).items()],
            "WorkingDir": working_directory,
            "Entrypoint": list(entrypoint),
            "Cmd": list(command),
            "StopSignal": stop_signal,
            **({"Labels": dict(labels)} if labels else {}),
            "Volumes": {path: {} for path in volumes},
        }
        content = {
            "architecture": architecture,
            "os": "linux",
            "config": {key: value for key, value in config.items() if value},
            "rootfs": {"type": "layers", "diff_ids": [digest(each) for each in layers]},
            "history": [{"created_by": created_by} for _ in layers],
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": f"{_MEDIA}.manifest.v1+json",
            "config": self.add_blob(_json(content), f"{_MEDIA}.config.v1+json"),
            "layers": [
                self.add_blob(_compress(each, self.level), f"{_MEDIA}.layer.v1.tar+gzip")
                for each in layers
            ],
        }
        descriptor = self.add_blob(_json(manifest), f"{_MEDIA}.manifest.v1+json")
        descriptor["platform"] = {"architecture": architecture, "os": "linux"}
        self.set_tag(tag, descriptor)
        return descriptor

    def add_index(self, images: Sequence[dict[str, Any]], tag: str = "latest") -> dict[str, Any]:
        """Add an index of images for several architectures, and return its descriptor."""
        media = f"{_MEDIA}.index.v1+json"
        index = {"schemaVersion": 2, "mediaType": media, "manifests": list(images)}
        descriptor = self.add_blob(_json(index), media)
        self.set_tag(tag, descriptor)
        return descriptor

    def add_blob(self, content: bytes, media_type: str) -> dict[str, Any]:
        """Write a blob, and return its descriptor."""
        name = digest(content)
        path = self.path / "blobs" / name.replace(":", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        return {"mediaType": media_type, "digest": name, "size": len(content)}

    def set_tag(self, tag: str, descriptor: dict[str, Any]) -> None:
        """Let a tag name an image or index of this layout."""
        self._tags[tag] = {
            **descriptor,
            "annotations": {"org.opencontainers.image.ref.name": tag},
        }
        (self.path / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
        index = {"schemaVersion": 2, "manifests": list(self._tags.values())}
        (self.path / "index.json").write_bytes(_json(index))


def busybox_layer(extra: Iterable[Member] = ()) -> bytes:
    """Return a small root directory: busybox, the users root and `app` (1000), and `extra`."""
    return layer(
        [
            *(directory(name) for name in ("bin", "etc", "home", "proc", "dev", "sys", "var")),
            directory("root", 0o700),
            directory("tmp", 0o1777),
            directory("home/app", owner=1000),
            file("bin/busybox", BUSYBOX.read_bytes(), 0o755),
            *(link(f"bin/{name}", "busybox") for name in _APPLETS.split()),
            file("etc/passwd", "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n"),
            file("etc/group", "root:x:0:\napp:x:1000:\nstaff:x:50:app\n"),
            *extra,
        ]
    )


def busybox_image(
    path: Path,
    *,
    layers: Sequence[bytes] = (),
    environment: Mapping[str, str] | None = None,
    command: Sequence[str] = ("sh",),
    **config: Any,
) -> Path:
    """Write an image with busybox, and return `path`.

    Args:
        path: The new OCI layout.
        layers: Further layers, from `layer`, on top of that with busybox.
        environment: Environment variables; PATH is added.
        command: The default command.
        config: Other arguments of `ImageLayout.add_image`, such as `user`.
    """
    ImageLayout(path).add_image(
        [busybox_layer(), *layers],
        environment={"PATH": "/bin", **(environment or {})},
        command=command,
        **config,
    )
    return path


def debian_image() -> Path:
    """Return the OCI layout of a Debian with apt, sudo, ping and Python; needs root.

    The first call on a machine takes about a minute: it installs Debian from the machine's own
    package sources.
    """
    return cached(_DEBIAN, functools.partial(_write_debian, _DEBIAN_PACKAGES))


def whole_linux_image() -> Path:
    """Return the OCI layout of a Debian with systemd, Docker, Podman and FUSE; needs root.

    The first call on a machine takes some minutes.
    """
    return cached(_WHOLE_LINUX, functools.partial(_write_debian, _WHOLE_LINUX_PACKAGES))


def chromium_image() -> Path:
    """Return the OCI layout of a Debian with Chromium and busybox; needs root.

    The first call on a machine takes some minutes.
    """
    return cached(_CHROMIUM, functools.partial(_write_debian, _CHROMIUM_PACKAGES))


def cached(name: str, write: Callable[[Path], None]) -> Path:
    """Return a directory that is kept between runs. The first call lets a function fill it."""
    kept = Path("/var/cache/prism-tests") / name
    kept.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (kept.parent / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not kept.exists():
            unfinished = kept.with_suffix(".new")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            write(unfinished)
            unfinished.rename(kept)
    return kept


def digest(content: bytes) -> str:
    """Return the digest of a blob, such as sha256:1234."""
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def install_debian(root: Path, packages: Sequence[str]) -> None:
    """Write a tar file with a minimal Debian and some packages, from this machine's sources."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    sources = Path("/etc/apt/sources.list.d/debian.sources")
    if not sources.exists():
        sources = Path("/etc/apt/sources.list")
    done = subprocess.run(
        [
            "mmdebstrap",
            "--quiet",
            "--variant=minbase",
            f"--include={','.join(packages)}",
            "--dpkgopt=path-exclude=/usr/share/doc/*",
            "--dpkgopt=path-exclude=/usr/share/man/*",
            "--dpkgopt=path-exclude=/usr/share/locale/*",
            release,
            str(root),
            str(sources),
        ],
        env={**os.environ, "SOURCE_DATE_EPOCH": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise AssertionError(f"mmdebstrap failed:\n{done.stderr[-2000:]}")


def _write_debian(packages: Sequence[str], path: Path) -> None:
    root = path / "root.tar"
    install_debian(root, packages)
    ImageLayout(path).add_image([root.read_bytes()], environment=DEBIAN_PATH, command=["bash"])
    root.unlink()
    _compress.cache_clear()


def _json(value: Any) -> bytes:
    return json.dumps(value).encode()


@functools.lru_cache(maxsize=4)  # most images have the same layer with busybox
def _compress(content: bytes, level: int) -> bytes:
    return gzip.compress(content, level, mtime=0)
