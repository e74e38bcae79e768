"""Makes a release after this one, whose regions tell each other more."""

from __future__ import annotations

import ast
import inspect
import shutil
from collections.abc import Iterator
from pathlib import Path

from msgspec import inspect as types
from msgspec.structs import astuple

from prism_control.regions.directory import Directory, Summary
from prism_control.state.projects import ProjectRow
from prism_control.state.regions import RegionRow
from tests.nemesis.hosts import ROOT

_FIELD = "    of_next_release: int = 1\n"


def _structs_in(info: object) -> Iterator[type]:
    """Yield all structs of which a type consists."""
    if isinstance(info, types.StructType):
        yield info.cls
    if isinstance(info, types.Type | types.Field):
        info = astuple(info)
    if isinstance(info, tuple):
        for part in info:
            yield from _structs_in(part)


def write_next_release(directory: Path) -> Path:
    """Copy `prism_control`, with one more field in each struct that regions exchange."""
    shutil.copytree(ROOT / "prism_control", directory / "prism_control")
    exchanged = types.multi_type_info([Directory, Summary, RegionRow])
    for struct in {*_structs_in(exchanged), ProjectRow}:  # which stores what a project shares
        path = directory / Path(inspect.getfile(struct)).relative_to(ROOT)
        text = path.read_text()
        (end,) = (
            node.end_lineno
            for node in ast.parse(text).body
            if isinstance(node, ast.ClassDef) and node.name == struct.__name__
        )
        lines = text.splitlines(keepends=True)
        path.write_text("".join((*lines[:end], _FIELD, *lines[end:])))
    return directory
