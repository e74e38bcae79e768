"""The files of a layer are those that Podman has, in every attribute.

skopeo unpacks the same images with containers/storage, the library of Podman.
"""

import ctypes
import gzip
import hashlib
import io
import json
import mmap
import os
import random
import stat
import struct
import subprocess
import tarfile
from array import array
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from prism_agent.data.images.store import ImageStore
from prism_agent.linux.mounts import unmount_below
from prism_formats.archive.entry import Entry, Kind, encode
from tests.rigs.image_builder import (
    Member,
    debian_image,
    digest,
    directory,
    file,
    layer,
    link,
    member,
)
from tests.rigs.registry import Registry
from tests.unit.agent.data.images.small_images import import_layout, mounted, refused, small_image

_CAPABILITY: Final = struct.pack("<5I", 0x0200_0001, 1 << 13, 0, 0, 0)
#: The owner, the user 7, the group, the mask and others.
_ACL: Final = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", *each)
    for each in ((1, 6, -1), (2, 4, 7), (4, 4, -1), (16, 4, -1), (32, 4, -1))
)


def changed(each: Member, attributes: dict[str, bytes] | None = None, **fields: Any) -> Member:
    for name, value in fields.items():
        setattr(each.info, name, value)
    each.info.pax_headers = {
        f"SCHILY.xattr.{name}": value.decode(errors="surrogateescape")
        for name, value in (attributes or {}).items()
    }
    return each


def hard_link(path: str, target: str) -> Member:
    return member(path, tarfile.LNKTYPE, target=target)


def in_format(kind: int, *members: Member) -> bytes:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w", format=kind) as archive:
        for each in members:
            archive.addfile(each.info, io.BytesIO(each.content))
    return stream.getvalue()


def with_holes(path: Path) -> bytes:
    with (path / "holes").open("wb") as sparse:
        for offset in (4096, 1 << 20, 5 << 20):
            sparse.seek(offset)
            sparse.write(random.Random(offset).randbytes(70_000))
        sparse.truncate(9 << 20)
    return subprocess.check_output(["tar", "-cS", "--format=pax", "-C", path, "holes"])


def with_zeros() -> Iterator[Member]:
    """Yield files whose runs of zeros begin and end near the multiples of 64 KiB."""
    for number, edge in enumerate((0, 1, 65_535, 65_536, 65_537)):
        content = b"a" * edge + bytes(1 << 20) + b"b" * number + bytes(200_000) + b"c" * edge
        yield changed(file(str(number), content), {"user.a": b"v" * (1 + 900 * number)})
    yield hard_link("link", "1")


def at_the_ends_of_blocks() -> Iterator[Member]:
    """Yield directories whose lists end near the end of a block, with and without attributes."""
    for size in range(100):
        attributes = {"user.a": b"v" * (1 + size * 30)} if size % 3 == 0 else {}
        yield changed(directory(str(size)), attributes)
        yield from (link(f"{size}/{n:0>252}", "t") for n in range(15))
        yield file(f"{size}/{'z' * (1 + size + size // 50 * 20)}")


_SIZES: Final = (0, 1, 511, 512, 4095, 4096, 4097, 65_535, 65_536, 262_144, 262_145, 1_000_000)
_LONG: Final = "/".join(["d" * 200] * 4)
#: Layers, by what is odd about them.
ODD: Final[dict[str, Callable[[Path], bytes]]] = {
    "empty": lambda _: layer([]),
    "sizes": lambda _: layer(file(str(n), random.Random(n).randbytes(n)) for n in _SIZES),
    "modes": lambda _: layer(
        [*(file(oct(n), "x", n) for n in (0, 0o4755, 0o2711, 0o777)), directory("tmp", 0o1777)]
    ),
    "owners": lambda _: layer([changed(file("a"), uid=65534, gid=70000), directory("b", owner=9)]),
    "times": lambda _: layer(
        changed(file(str(n)), mtime=n) for n in (1, 1_700_000_000.25, 4_000_000_000)
    ),
    "links": lambda _: layer([link(str(n), "t" * n) for n in (1, 100, 4000, 4032, 4033, 4095)]),
    "hard links": lambda _: layer(
        [file("a/x", "1"), hard_link("b/y", "a/x"), hard_link("z", "/b/y"), file("/a/x", "2")]
    ),
    "devices": lambda _: layer([
        member("c", tarfile.CHRTYPE, device=(1, 3)), member("b", tarfile.BLKTYPE, device=(9, 300)),
        member("f", tarfile.FIFOTYPE),
    ]),
    "attributes": lambda _: layer([
        changed(file("a"), {"user.a": b"1", "user.empty-ish": b" ", "user.b": b"v" * 3000}),
        changed(file("ping", mode=0o755), {"security.capability": _CAPABILITY}),
        changed(directory("d"), {"user.d": b"2"}),
    ]),
    "ACLs": lambda _: layer([changed(file("a"), {"system.posix_acl_access": _ACL})]),
    "whiteouts": lambda _: layer(
        [directory("d"), file("d/.wh.gone"), directory("o"), file("o/.wh..wh..opq"), file("o/new")]
    ),
    "large directory": lambda _: layer(file(f"d/{n}{'x' * (n % 200)}") for n in range(3000)),
    "ends of blocks": lambda _: layer(at_the_ends_of_blocks()),
    "odd names": lambda _: layer(
        map(file, (" ", "-", "!", "a\nb", "ü", "\udcff", "n" * 255, "...", "a b", "a", "a.b"))
    ),
    "paths": lambda _: layer([directory("./"), file("./a//b"), file("/c"), file("d/../e")]),
    "missing directories": lambda _: layer([file("a/b/c/d", "1"), directory("a/b", 0o700, 5)]),
    "replaced": lambda _: layer(
        # Podman refuses a second entry only if its path is written in the same way.
        [file("a/x"), file("a", "1"), file("b"), directory("/b"), link("c", "a"), file("/c", "2")]
    ),
    "through links": lambda _: layer(
        [directory("u/lib"), link("lib", "u/lib"), file("lib/a"), link("l", "/lib"), file("l/b")]
    ),
    "long paths of GNU": lambda _: in_format(tarfile.GNU_FORMAT, file(_LONG), link("l", _LONG)),
    "prefixes of ustar": lambda _: in_format(tarfile.USTAR_FORMAT, file(f"{'p' * 150}/{'n' * 90}")),
    "no end": lambda _: layer([file("a", "x" * 512)])[:1024],
    "holes": with_holes,
    "zeros": lambda _: layer(with_zeros()),
    "only a hole": lambda _: (
        encode(Entry(b"hole", Kind.FILE, size=2000, extents=array("q")))
        + layer([file("next", "x")])
    ),
}  # fmt: skip


def describe(root: Path, listed: set[bytes]) -> dict[bytes, tuple[object, ...]]:
    """Return all that a program can see of the files below a directory.

    Args:
        root: The directory.
        listed: The paths that have an entry in the archive. Others have the time of the pull.
    """
    found = {}
    first_names = dict[int, bytes]()
    top = os.fsencode(root)
    walked = (os.path.join(at, name) for at, some, more in os.walk(top) for name in (*some, *more))
    for path in sorted(walked):
        name = os.path.relpath(path, top)
        status = os.lstat(path)
        content = b""
        if stat.S_ISREG(status.st_mode):
            content = hashlib.sha256(Path(os.fsdecode(path)).read_bytes()).digest()
        elif stat.S_ISLNK(status.st_mode):
            content = os.readlink(path)
        names = os.listxattr(path, follow_symlinks=False)
        found[name] = (
            stat.filemode(status.st_mode),
            status.st_uid,
            status.st_gid,
            status.st_rdev,
            content,
            status.st_nlink,
            first_names.setdefault(status.st_ino, name),
            status.st_mtime_ns if name in listed else 0,
            {each: os.getxattr(path, each, follow_symlinks=False) for each in names},
        )
    return found


def unpack_as_podman(layout: Path, root: Path) -> list[Path]:
    """Return the directory of each layer, topmost first."""
    target = f"containers-storage:[overlay@{root}+{root}/run]image"
    try:
        subprocess.run(["skopeo", "copy", "--quiet", f"oci:{layout}:latest", target], check=True)
    finally:
        unmount_below(root)
    layers = json.loads((root / "overlay-layers/layers.json").read_bytes())
    return [root / "overlay" / each["id"] / "diff" for each in reversed(layers)]


def paths_in(archive: bytes) -> set[bytes]:
    with tarfile.open(fileobj=io.BytesIO(archive + bytes(1024))) as opened:
        return {os.fsencode(os.path.normpath(f"/{it}").lstrip("/")) for it in opened.getnames()}


@pytest.mark.parametrize("is_unpacked", [False, True])
async def test_odd_layers_have_the_files_that_podman_has(
    store: ImageStore, tmp_path: Path, *, is_unpacked: bool
) -> None:
    store.files.unpack_reason = "a test" if is_unpacked else ""
    # Unpacked layers have no devices. Sandboxes cannot open those of images anyway.
    layers = {
        key: make(tmp_path) for key, make in ODD.items() if key != "devices" or not is_unpacked
    }
    layout = small_image(tmp_path / "layout", *layers.values())
    expected = unpack_as_podman(layout, tmp_path / "podman")
    with mounted((await import_layout(store, layout, "odd:1")).image) as found:
        for name, own, other in zip(reversed(layers), found, expected, strict=True):
            listed = paths_in(layers[name])
            assert describe(own, listed) == describe(other, listed), name


def as_estargz(members: list[Member]) -> bytes:
    """Return a layer in the format eStargz.

    The data of each file, and each further chunk of it, begins a gzip member. The last entry is a
    table of these. The footer is an empty member, whose header says where the table is.
    """
    members = [members[0], file(".prefetch.landmark", b"\x0f"), *members[1:]]
    packed = b""
    pending = b""
    table = list[dict[str, object]]()
    for each in members:
        pending += each.info.tobuf()
        for start in range(0, len(each.content), 50_000):
            packed += gzip.compress(pending)
            pending = each.content[start : start + 50_000]
            kind = "chunk" if start else "reg"
            table.append(
                {"name": each.info.name, "type": kind, "offset": len(packed), "chunkOffset": start}
            )
        pending += bytes(-len(each.content) % 512)
    packed += gzip.compress(pending)
    contents = json.dumps({"version": 1, "entries": table})
    extra = b"SG" + struct.pack("<H", 22) + b"%016xSTARGZ" % len(packed)
    footer = b"\x1f\x8b\x08\x04\0\0\0\0\0\xff" + struct.pack("<H", len(extra)) + extra
    footer += b"\x01\0\0\xff\xff" + bytes(8)
    assert len(footer) == 51
    return packed + gzip.compress(layer([file("stargz.index.json", contents)])) + footer


async def test_an_estargz_layer_has_the_files_that_podman_has(
    store: ImageStore, registry: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    packed = as_estargz(
        [
            *(file(str(n), random.Random(n).randbytes(n)) for n in _SIZES),
            directory("d"),
            *(file(f"d/{n}", str(n)) for n in range(1000)),
            link("l", "d"),
            hard_link("h", "d/1"),
        ]
    )
    monkeypatch.setattr("tests.rigs.image_builder._compress", lambda *_: packed)
    layout = small_image(tmp_path / "layout", gzip.decompress(packed))
    (expected,) = unpack_as_podman(layout, tmp_path / "podman")
    image = await store.pull(registry.push(layout, "estargz:1"))
    sent = store.record(image).layers[0].packed
    assert sent is not None
    assert sent.digest == digest(packed)
    with mounted(image) as (found,):
        listed = paths_in(gzip.decompress(packed))
        assert describe(found, listed).keys() == listed > {b"stargz.index.json", b"d/999"}
        assert describe(found, listed) == describe(expected, listed)


async def test_debian_has_the_files_that_podman_has(store: ImageStore, tmp_path: Path) -> None:
    (tmp_path / "layout").symlink_to(debian_image())
    (expected,) = unpack_as_podman(tmp_path / "layout", tmp_path / "podman")
    with mounted((await import_layout(store, tmp_path / "layout", "debian")).image) as (found,):
        listed = set(describe(found, set()))
        assert len(listed) > 5000
        assert describe(found, listed) == describe(expected, listed)


async def test_huge_holes_need_little_metadata(store: ImageStore, tmp_path: Path) -> None:
    at = 1 << 40
    entries = (
        Entry(b"%d" % n, Kind.FILE, size=2 * at, extents=array("q", (at - 256, 512)))
        for n in range(4)
    )
    content = b"".join(encode(each) + b"x" * 512 for each in entries)
    made = await import_layout(store, small_image(tmp_path / "layout", content), "huge:1")
    assert made.size_bytes < 1 << 20
    with mounted(made.image) as (files,), (files / "3").open("rb") as opened:
        assert os.pread(opened.fileno(), 514, at - 257) == b"\0" + b"x" * 512 + b"\0"


async def test_mapped_file_has_zeros_after_its_end(store: ImageStore, tmp_path: Path) -> None:
    """Compilers rely on that. In the archive, the next header follows."""
    layout = small_image(tmp_path / "layout", layer([file("a", "x" * 512), file("b", "y")]))
    with mounted((await import_layout(store, layout, "mapped:1")).image) as (files,):
        descriptor = os.open(files / "a", os.O_RDONLY)
    with (
        os.fdopen(descriptor, "rb") as opened,
        mmap.mmap(opened.fileno(), 0, mmap.MAP_PRIVATE) as it,
    ):
        address = ctypes.addressof(ctypes.c_char.from_buffer(it))
        assert ctypes.string_at(address, 4096) == b"x" * 512 + bytes(3584)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (layer([file("a", "x" * 2000)])[:1500], "ends too early"),
        (layer([hard_link("a", "missing")]), "hard link is not a file"),
        (layer([file("a"), file("a/b")]), "is not a directory"),
        (layer([link("a", "a"), file("a/b")]), "is not a directory"),
        (layer(file(f"{n}/{'d/' * 2000}f") for n in range(20)), "too many directories"),
        (layer([file("n" * 256)]), "no file can have this name"),
        (layer([changed(file("a"), uid=1 << 32)]), "out of range"),
        (layer([changed(file("a"), {"user.a": bytes(70_000)})]), "too large"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_layer_that_cannot_be_unpacked_is_refused(
    store: ImageStore, tmp_path: Path, content: bytes, message: str
) -> None:
    with refused("IMAGE_INVALID", message):
        await import_layout(store, small_image(tmp_path / "layout", content), "wrong:1")
