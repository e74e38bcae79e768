"""A commit merges renamed directories as the kernel's overlay does."""

import contextlib
import os
import random
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

import pytest

from prism_agent.linux.mounts import unmount
from tests import needs
from tests.unit.agent.data.images.small_images import read_changes

pytestmark = needs.root  # only root has redirects


@contextlib.contextmanager
def overlay(disk: Path, layers: list[Path]) -> Iterator[Path]:
    upper, work, root = (disk / "0" / name for name in ("upper", "work", "root"))
    for each in (upper, work, root):
        each.mkdir(parents=True)
    options = f"upperdir={upper},workdir={work},lowerdir={':'.join(map(str, layers))}"
    options += ",redirect_dir=on,metacopy=off"
    subprocess.run(["mount", "-t", "overlay", "-o", options, "test", root], check=True)
    try:
        yield root
    finally:
        unmount(root)


def describe(root: Path) -> dict[str, tuple[int, bytes]]:
    return {
        str(each.relative_to(root)): (
            each.lstat().st_mode,
            each.read_bytes() if each.is_file() else b"",
        )
        for each in root.rglob("*")
    }


def change(root: Path, chance: random.Random) -> None:
    """Make a random change. There are few names, so new files often take the paths of old ones."""
    directories = [root, *sorted(each for each in root.rglob("*") if each.is_dir())]
    source = chance.choice(directories)
    path = chance.choice(directories) / chance.choice("abc")
    if path.is_dir():
        if chance.random() < 0.15:
            shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()
    elif (kind := chance.randrange(8)) < 3:
        path.mkdir(0o700 | chance.randrange(64))
    elif kind == 3:
        path.write_bytes(chance.randbytes(4))
    elif kind == 4:
        path.symlink_to("missing")
    elif not path.is_relative_to(source):
        source.rename(path)


def unpack(data: bytes, layer: Path) -> Path:
    layer.mkdir()
    with tarfile.open(fileobj=BytesIO(data)) as archive:
        assert len(set(archive.getnames())) == len(archive.getnames()), "Podman would refuse it"
    subprocess.run(["tar", "-xC", layer], input=data, check=True)
    for mark in list(layer.rglob(".wh.*")):
        mark.unlink()
        if mark.name == ".wh..wh..opq":
            os.setxattr(mark.parent, "trusted.overlay.opaque", b"y")
        else:
            os.mknod(mark.with_name(mark.name[4:]), 0o020000)
    return layer


@pytest.mark.parametrize("seed", range(5))
def test_layer_of_random_changes_gives_the_same_files(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    layers = [tmp_path / "empty"]
    layers[0].mkdir()
    expected = describe(layers[0])
    for step in range(10):
        disk = tmp_path / str(step)
        with overlay(disk, layers) as root:
            assert describe(root) == expected
            for _ in range(30):
                change(root, chance)
            expected = describe(root)
        layers.insert(0, unpack(b"".join(read_changes(disk, layers)), disk / "layer"))


def commit_with(tmp_path: Path, attribute: str, value: bytes) -> list[str]:
    """Return the paths in the layer of a disk whose only directory has an attribute."""
    for path in ("0/upper/d", "node/secret", "layer/closed/secret"):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "layer/link").symlink_to(tmp_path)
    os.setxattr(tmp_path / "0/upper/d", attribute, value)
    data = b"".join(read_changes(tmp_path, [tmp_path / "layer"]))
    with tarfile.open(fileobj=BytesIO(data)) as archive:
        return archive.getnames()


@pytest.mark.parametrize("old", [b"/../node", b"..", b"//etc", b"/", b"closed\0"])
def test_invalid_redirect_is_refused(tmp_path: Path, old: bytes) -> None:
    with pytest.raises(OSError, match="invalid path"):
        commit_with(tmp_path, "trusted.overlay.redirect", old)


def test_redirect_follows_no_link_of_the_image(tmp_path: Path) -> None:
    assert commit_with(tmp_path, "trusted.overlay.redirect", b"/link/node") == [
        "d",
        "d/.wh..wh..opq",
    ]


@pytest.mark.parametrize(("name", "value"), [("opaque", b"y"), ("redirect", b"/closed")])
def test_attributes_that_any_program_can_set_are_ignored(
    tmp_path: Path, name: str, value: bytes
) -> None:
    assert commit_with(tmp_path, f"user.overlay.{name}", value) == ["d"]
