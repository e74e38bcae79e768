"""Completes the files of the Debian package: programs, units, settings and documentation."""

import filecmp
import os
import shutil
import sys
import tomllib
from pathlib import Path

SOURCE = Path(__file__).parent.parent.parent
#: The virtual environment on the machine where the package is installed.
HOME = "/opt/prism"
PROGRAM = """#!{home}/bin/python3
import sys

from {module} import {function}

sys.exit({function}())
"""
#: Marks the directory as a virtual environment of the system's Python.
CONFIGURATION = "home = /usr/bin\ninclude-system-site-packages = false\n"


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    path.chmod(mode)


def copy(source: Path, target: Path, mode: int = 0o644) -> None:
    write(target, source.read_text(encoding="utf-8"), mode)


def share_equal_files(libraries: Path) -> None:
    """Replace copies by hard links. Most files are the same for all versions of Python."""
    first, *others = sorted(libraries.glob("python*/site-packages"))
    for path in first.rglob("*"):
        if path.is_symlink() or not path.is_file():
            continue
        for other in others:
            twin = other / path.relative_to(first)
            if twin.is_file() and filecmp.cmp(path, twin, shallow=False):
                twin.unlink()
                os.link(path, twin)


def remove_origins(libraries: Path) -> None:
    """Remove pip's notes of the temporary folder from which it has installed Prism's wheels."""
    for note in libraries.glob("python*/site-packages/*.dist-info/direct_url.json"):
        note.unlink()
        record = note.with_name("RECORD")
        lines = record.read_text(encoding="utf-8").splitlines(keepends=True)
        write(record, "".join(each for each in lines if "/direct_url.json," not in each))


def main(root: Path) -> None:
    environment = root / HOME.lstrip("/")
    remove_origins(environment / "lib")
    share_equal_files(environment / "lib")
    write(environment / "pyvenv.cfg", CONFIGURATION)
    (environment / "bin").mkdir()
    (environment / "bin" / "python3").symlink_to("/usr/bin/python3")
    (root / "usr" / "bin").mkdir(parents=True)
    project = tomllib.loads((SOURCE / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    for name, entry in project["scripts"].items():
        module, _, function = entry.partition(":")
        program = PROGRAM.format(home=HOME, module=module, function=function)
        write(environment / "bin" / name, program, 0o755)
        (root / "usr" / "bin" / name).symlink_to(f"{HOME}/bin/{name}")
    for file in (SOURCE / "deploy" / "systemd").iterdir():
        if file.suffix == ".service":
            copy(file, root / "usr" / "lib" / "systemd" / "system" / file.name)
        elif file.suffix == ".env":
            # They may contain tokens. systemd reads them as root.
            copy(file, root / "etc" / "prism" / file.name, 0o600)
    write(root / "usr" / "lib" / "modules-load.d" / "prism.conf", "loop\n")
    documentation = root / "usr" / "share" / "doc" / "prism-sandboxes"
    copy(SOURCE / "LICENSE", documentation / "copyright")
    for name in ("NOTICE", "deploy/release/LGPL-2.1.txt"):
        copy(SOURCE / name, documentation / Path(name).name)
    shutil.copytree(
        SOURCE / "docs",
        documentation / "docs",
        ignore=shutil.ignore_patterns("*.py", "__pycache__"),
        copy_function=shutil.copyfile,  # the files of the checkout may be private
    )
    for path in (root, *root.rglob("*")):
        if path.is_dir():
            path.chmod(0o755)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
