"""The Dockerfiles that are compared, and the files of their builds.

A case in `cases/*.txt` begins with a line `=== NAME`, after which options can follow: `arg:A=1`,
`target:STAGE`, `ignore:PATTERN` for .dockerignore, and `differs` if the documentation lists the
difference. A Dockerfile without FROM gets `FROM base`.

After a line `---`, Docker's result follows, and CI checks the case without Docker. To
record one, write `?` there: `make compare-builds` prints it.
"""

import bz2
import gzip
import io
import lzma
import os
import re
import tarfile
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from prism_client import BuildError, DockerfileError
from prism_client.aio.building.build import BuildOptions, build_image
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import export_image, import_image
from prism_client.config import load_config
from tests.docker_parity.images import FAILS, base_images, describe
from tests.rigs.image_builder import directory, file, layer, link, member

CASES: Final = Path(__file__).with_name("cases")
#: The secret `key` of each build.
SECRET: Final = b"hidden"
#: Characters that editors would hide or change.
_VISIBLE: Final = str.maketrans({"␍": "\r", "␉": "\t", "␌": "\f", "␠": " "})
_FILES: Final = {
    "a.txt": 0o644, "b.txt": 0o600, "run.sh": 0o755, ".env": 0o644, "with space.txt": 0o644,
    "x[1].txt": 0o644, "package.json": 0o644, "src/main.py": 0o644, "src/.hidden": 0o640,
    "src/lib/util.py": 0o644, "src/lib/debug.log": 0o644, "conf/app.ini": 0o664,
    "rootfs/lib/new": 0o644, "rootfs/etc/motd": 0o644, "overlay/tmp/x": 0o644,
    "overlay/home/app/.profile": 0o644, "tools/setuid": 0o4755, "tools/one": 0o644,
}  # fmt: skip
_LINKS: Final = {
    "link": "a.txt", "to-src": "src", "src/up": "../a.txt", "links/dangling": "none",
    "links/absolute": "/a.txt", "links/out": "../../a.txt", "links/dir": "/src",
}  # fmt: skip


@dataclass(frozen=True)
class Case:
    """A build, with Docker's result if that is recorded."""

    name: str
    dockerfile: str
    args: Mapping[str, str] = field(default_factory=dict)
    target: str = ""
    ignore: tuple[str, ...] = ()
    differs: bool = False
    result: tuple[str, ...] = ()

    def write(self, root: Path) -> Path:
        """Write the files of the build into a new directory, and return it."""
        for name in (*_FILES, *_LINKS, "empty/"):
            for parent in reversed((root / f"{name}x").parents):
                if parent.is_relative_to(root):
                    parent.mkdir(exist_ok=True)
                    parent.chmod(0o750 if parent.name == "conf" else 0o755)
        for name, mode in _FILES.items():
            (root / name).write_text(f"{name}\n")
            (root / name).chmod(mode)
        for name, target in _LINKS.items():
            (root / name).symlink_to(target)
        os.link(root / "tools/one", root / "tools/two")
        others = {
            **dict(_archives()),
            "Dockerfile": self.dockerfile.encode(),
            ".dockerignore": "\n".join(("Dockerfile", ".dockerignore", *self.ignore)).encode(),
        }
        for name, content in others.items():
            (root / name).parent.mkdir(mode=0o755, exist_ok=True)
            (root / name).write_bytes(content)
            (root / name).chmod(0o644)
        return root

    async def build(self, connection: Connection, root: Path) -> tuple[list[str], str]:
        """Return what is in the image that Prism builds, and the error if there is no image."""
        options: BuildOptions = {
            "target": self.target,
            "args": self.args,
            "secrets": {"key": SECRET},
            "cache": False,
        }
        try:
            image = await build_image(connection, root, f"case:{self.name}", options, {})
        except (BuildError, DockerfileError) as error:
            return FAILS, error.message
        except Exception as error:  # noqa: BLE001  # the other cases go on
            return [f"crashes: {error!r}"], ""
        return describe(
            b"".join([part async for part in export_image(connection, image.digest)])
        ), ""


@asynccontextmanager
async def connect(api: str, project: str | None = None) -> AsyncIterator[Connection]:
    """Connect to a cluster, and give it the base images."""
    connection = Connection(load_config(api, project=project))
    try:
        for archive in base_images().values():
            assert (await import_image(connection, io.BytesIO(archive))).images
        yield connection
    finally:
        await connection.close()


def _archives() -> Iterator[tuple[str, bytes]]:
    plain = layer(
        [
            directory("pkg", 0o750, owner=7),
            file("pkg/tool", "tool", 0o755, owner=7),
            link("pkg/alias", "tool"),
            member("pkg/same", tarfile.LNKTYPE, target="pkg/tool", mode=0o755, owner=7),
            file("implied/deep/file", "file"),
        ]
    )
    yield "tars/plain.tar", plain
    yield "tars/a.tar.gz", gzip.compress(plain, mtime=0)
    yield "tars/a.tar.bz2", bz2.compress(plain)
    yield "tars/a.tar.xz", lzma.compress(plain)
    yield "tars/text.gz", gzip.compress(b"text", mtime=0)
    yield "tars/dot.tar", layer([directory("./", 0o700, owner=7), file("./x", "x")])
    yield "tars/lib.tar", layer([file("lib/new", "new")])
    yield "tars/escape.tar", layer([file("../x", "x")])
    yield "tars/absolute.tar", layer([file("/abs/x", "x")])
    yield "tars/empty.tar", layer([])


def read(path: Path) -> list[Case]:
    """Return the cases in a file."""
    cases = []
    for text in re.split(r"^=== ", path.read_text(), flags=re.MULTILINE)[1:]:
        header, _, rest = text.partition("\n")
        dockerfile, _, result = rest.partition("\n---\n")
        if not re.search(r"^\s*FROM\b", dockerfile, re.MULTILINE | re.IGNORECASE):
            dockerfile = f"FROM base\n{dockerfile}"
        name, *words = header.split()
        options = [word.translate(_VISIBLE).partition(":")[::2] for word in words]
        args = dict(value.partition("=")[::2] for key, value in options if key == "arg")
        cases.append(
            Case(
                name=name,
                dockerfile=dockerfile.rstrip("\n").translate(_VISIBLE) + "\n",
                args=args,
                target=dict(options).get("target", ""),
                ignore=tuple(value for key, value in options if key == "ignore"),
                differs="differs" in words,
                result=tuple(result.strip().splitlines()),
            )
        )
    return cases
