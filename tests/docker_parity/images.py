"""The images that the cases start from, and what is compared of the images that they build."""

import functools
import hashlib
import io
import json
import posixpath
import subprocess
import tarfile
from typing import Any, Final

from tests.rigs.image_builder import (
    ARCHITECTURE,
    BUSYBOX,
    DEBIAN_PATH,
    digest,
    directory,
    file,
    layer,
    link,
)

#: The result of a build that fails. The messages are not compared.
FAILS: Final = ["fails"]
#: As in Debian, the group of `nobody` has another name. The group of `web` has another number.
_USERS: Final = (
    "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n"
    "web:x:33:50::/srv:/bin/sh\nnobody:x:65534:65534::/nonexistent:/bin/false\n"
)
_GROUPS: Final = "root:x:0:\napp:x:1000:\nweb:x:34:\nstaff:x:50:app\nnogroup:x:65534:\n"
_PATH: Final = f"PATH={DEBIAN_PATH['PATH']}"
_SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "base": {"Env": [_PATH], "Cmd": ["sh"]},
    "bare": {},
    "service": {
        "Env": [_PATH, "V=old"], "User": "app", "WorkingDir": "/home/app", "Entrypoint": ["env"],
        "Cmd": ["sh"], "Labels": {"a": "1"}, "ExposedPorts": {"80/tcp": {}},
        "Volumes": {"/srv": {}}, "StopSignal": "SIGQUIT",
    },
    "volume": {"Env": [_PATH], "Volumes": {"/data": {}}},
    "triggers": {"Env": [_PATH], "OnBuild": ["COPY a.txt /t/", "ENV T=1", "RUN echo $T > /t/ran"]},
}  # fmt: skip
_SHOWN_BYTES: Final = 400


@functools.cache
def _base_layer() -> bytes:
    applets = subprocess.check_output([BUSYBOX, "--list"], text=True).split()
    names = "bin dev etc home opt proc run srv sys usr usr/lib usr/local usr/local/bin var"
    return layer(
        [
            *map(directory, names.split()),
            directory("root", 0o700),
            directory("tmp", 0o1777),
            directory("home/app", 0o750, owner=1000),
            link("lib", "usr/lib"),
            link("var/run", "/run"),
            file("bin/busybox", BUSYBOX.read_bytes(), 0o755),
            *(link(f"bin/{name}", "busybox") for name in applets if name != "busybox"),
            file("etc/passwd", _USERS),
            file("etc/group", _GROUPS),
            file("usr/lib/old", "old"),
        ]
    )


def base_images() -> dict[str, bytes]:
    """Return an archive for `docker load` for each name. All have the same files."""
    archives = {}
    for name, settings in _SETTINGS.items():
        rootfs = {"type": "layers", "diff_ids": [digest(_base_layer())]}
        config = {
            "architecture": ARCHITECTURE,
            "os": "linux",
            "config": settings,
            "rootfs": rootfs,
            "history": [{"created_by": "prism tests"}],
        }
        manifest = [{"Config": "config", "RepoTags": [f"{name}:latest"], "Layers": ["layer"]}]
        archives[name] = layer(
            [
                file("manifest.json", json.dumps(manifest)),
                file("config", json.dumps(config)),
                file("layer", _base_layer()),
            ]
        )
    return archives


def describe(archive: bytes) -> list[str]:
    """Return a line for each setting of an image, and each file that differs from the base."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as outer:
        (manifest,) = json.loads(_read(outer, "manifest.json"))
        config = json.loads(_read(outer, manifest["Config"]))
        found = _files([_read(outer, name) for name in manifest["Layers"] or ()])
    settings = {**config["config"], "Author": config.get("author")}
    settings.pop("ArgsEscaped", None)  # only for Windows
    if settings.get("Env") == [_PATH]:
        settings["Env"] = "only PATH"
    lines = [
        f"{name} {json.dumps(value, sort_keys=True)}"
        for name, value in sorted(settings.items())
        if value
    ]
    base = _files([_base_layer()]) if "/bin/busybox" in found and "/etc/group" in found else {}
    return lines + [
        f"{path} {found.get(path, 'removed')}"
        for path in sorted(found.keys() | base.keys())
        if found.get(path) != base.get(path)
    ]


def _read(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> bytes:
    content = archive.extractfile(member)
    assert content is not None
    return content.read()


def _files(layers: list[bytes]) -> dict[str, str]:
    """Return mode, owner and content of each path that is left of some layers."""
    found: dict[str, str] = {}
    for content in layers:
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            members = {posixpath.normpath(f"/{each.name}"): each for each in archive}
            for path, member in members.items():
                parent, name = posixpath.split(path)
                if name == ".wh..wh..opq":
                    gone = parent.rstrip("/")
                elif name.startswith(".wh.") or not member.isdir():
                    gone = posixpath.join(parent, name.removeprefix(".wh."))
                    if not found.pop(gone, "").endswith(" directory"):
                        continue
                else:
                    continue
                found = {key: text for key, text in found.items() if not key.startswith(f"{gone}/")}
            for path, member in members.items():
                if path != "/" and "/.wh." not in path:
                    found[path] = _describe_member(archive, member)
    return found


def _describe_member(archive: tarfile.TarFile, member: tarfile.TarInfo) -> str:
    owner = f"{member.uid}:{member.gid}"
    if member.issym():
        return f"{owner} -> {member.linkname}"
    what = "directory" if member.isdir() else f"type {member.type.decode()}"
    if member.isreg() or member.islnk():
        data = _read(archive, member)
        what = repr(data)[1:] if len(data) <= _SHOWN_BYTES else hashlib.sha256(data).hexdigest()
        # Each of the names can be the one that has the content.
        first = member.linkname if member.islnk() else member.name
        if count := sum(each.islnk() and each.linkname == first for each in archive.getmembers()):
            what += f" with {count + 1} names"
    return f"{owner} {member.mode & 0o7777:o} {what}"
