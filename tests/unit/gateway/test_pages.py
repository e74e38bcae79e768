"""The files of the web console."""

import gzip
import hashlib
from pathlib import Path

from prism_gateway.pages import FOLDER

_SOURCES = Path(__file__).parents[3] / "prism_gateway/console"
#: Bytes of all files together, compressed. The first visit should be quick, also from far away.
_SIZE_MAX = 500_000


def test_console_was_built_from_the_current_sources() -> None:
    names = ["index.html", "icon.svg", "build.mjs", "package-lock.json"]
    names += [
        path.relative_to(_SOURCES).as_posix()
        for path in (_SOURCES / "src").rglob("*")
        if path.is_file()
    ]
    found = hashlib.sha256()
    for name in sorted(names):
        content = (_SOURCES / name).read_bytes()
        found.update(f"{name} {len(content)}\n".encode() + content)
    built = (FOLDER / "sources.sha256").read_text().strip()
    assert built == found.hexdigest(), "prism_gateway/console has changed: run `make console`"


def test_files_are_small() -> None:
    sizes = [len(gzip.compress(path.read_bytes())) for path in (FOLDER / "assets").iterdir()]
    assert sum(sizes) < _SIZE_MAX
