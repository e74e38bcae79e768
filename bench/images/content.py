"""The images that the workloads use. They are made once on a machine, in about five minutes."""

from __future__ import annotations

import gzip
import io
import json
import random
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from tests.rigs import image_builder
from tests.rigs.image_builder import DEBIAN_PATH, ImageLayout, Member

#: The first command of a sandbox.
COMMAND: Final = ("sh", "-c", "git --version && python3 -c 'import json, ssl, unittest'")
SUITE_IMAGES: Final = 100
#: Size of the files that only one image of the suite has.
OWN_BYTES: Final = 28 << 20
_PACKAGES: Final = (
    "build-essential", "ca-certificates", "curl", "git", "python3", "python3-dev",
    "python3-pandas", "python3-pip", "python3-scipy",
)  # fmt: skip
#: The paths of the second and third layer. The first one has the rest, and is enough for `COMMAND`.
_UPPER: Final = (("./usr/include/", "./usr/lib/gcc/"), ("./usr/lib/python3/dist-packages/",))
#: That of Docker.
_GZIP_LEVEL: Final = 6


class Image(NamedTuple):
    """An image in an OCI layout. `layers` has the digest and the size of each packed layer."""

    layout: Path
    tag: str
    manifest: str
    config: str
    layers: dict[str, int]

    def blob(self, digest: str) -> Path:
        """Return the file of a blob."""
        return _blob(self.layout, digest)


def ordinary() -> Image:
    """Return a Debian with git, Python and a compiler: about 1 GB in three layers."""
    return _read(image_builder.cached("ordinary-1", _write_ordinary))[0]


def suite() -> list[Image]:
    """Return images that have the first layer of `ordinary`, and one with files of their own."""
    return _read(image_builder.cached("suite-2", _write_suite))


def unpacked_bytes(image: Image, digest: str) -> int:
    """Return the size of a layer after gzip has unpacked it."""
    return int.from_bytes(image.blob(digest).read_bytes()[-4:], "little")


def _blob(layout: Path, digest: str) -> Path:
    return layout / "blobs" / digest.replace(":", "/")


def _read(layout: Path) -> list[Image]:
    images = []
    for each in json.loads((layout / "index.json").read_bytes())["manifests"]:
        manifest = json.loads(_blob(layout, each["digest"]).read_bytes())
        layers = {layer["digest"]: layer["size"] for layer in manifest["layers"]}
        (tag,) = each["annotations"].values()
        images.append(Image(layout, tag, each["digest"], manifest["config"]["digest"], layers))
    return images


def _members(content: bytes) -> Iterator[Member]:
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        for info in archive:
            file = archive.extractfile(info) if info.isreg() else None
            yield Member(info, file.read() if file else b"")


def _write_ordinary(path: Path) -> None:
    root = path / "root.tar"
    image_builder.install_debian(root, _PACKAGES)
    layers: list[list[Member]] = [[], [], []]
    for member in _members(root.read_bytes()):
        name = member.info.linkname if member.info.islnk() else member.info.name
        number = next((at for at, paths in enumerate(_UPPER, 1) if name.startswith(paths)), 0)
        layers[number].append(member)
    root.unlink()
    ImageLayout(path, _GZIP_LEVEL).add_image(
        [image_builder.layer(each) for each in layers], environment=DEBIAN_PATH, tag="ordinary"
    )


def _write_suite(path: Path) -> None:
    model = ordinary()
    base, _, packages = (gzip.decompress(model.blob(each).read_bytes()) for each in model.layers)
    sources = []
    size_bytes = 0
    for member in _members(packages):
        if member.info.name.endswith(".py") and size_bytes < OWN_BYTES:
            sources.append(member)
            size_bytes += len(member.content)
    layout = ImageLayout(path)
    for number in range(SUITE_IMAGES):
        # No two images have an equal file, but all can be compressed as well as source code.
        table = bytes(random.Random(number).sample(range(256), 256))
        own = image_builder.layer(
            image_builder.file(
                f"task/{each.info.name.removeprefix(_UPPER[1][0])}", each.content.translate(table)
            )
            for each in sources
        )
        layout.add_image([base, own], environment=DEBIAN_PATH, tag=f"task-{number}")
