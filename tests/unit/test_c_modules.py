"""The modules in C depend on each other in one direction, as lint-imports checks for Python.

A module is a file NAME.c with its header NAME.h.
"""

import os
import re
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).parents[2]
FILES = [
    path
    for package in ROOT.glob("prism_*")
    if (package / "__init__.py").exists()
    for path in package.rglob("*.[ch]")
]


def test_includes_form_no_cycle() -> None:
    uses: dict[str, set[str]] = {}
    for path in FILES:
        module = str(path.with_suffix(""))
        names = re.findall(r'^#\s*include "(.+)\.[ch]"', path.read_text(), re.MULTILINE)
        uses.setdefault(module, set()).update(
            {os.path.normpath(path.parent / name) for name in names} - {module}
        )
    assert any(uses.values())
    TopologicalSorter(uses).prepare()  # its error names the cycle


def test_header_declares_only_functions_of_its_own_module() -> None:
    """A header for several modules would hide a cycle between them."""
    foreign = []
    for header in (path for path in FILES if path.suffix == ".h"):
        source = header.with_suffix(".c")
        code = source.read_text() if source.exists() else ""
        declared = re.findall(r"^(?!static|typedef)\w[\w *]*?(\w+)\(", header.read_text(), re.M)
        foreign += [
            f"{header.relative_to(ROOT)}: {name}"
            for name in declared
            if not re.search(rf"^\w[\w *]*\b{name}\(", code, re.MULTILINE)
        ]
    assert not foreign
