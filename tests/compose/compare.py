"""Compares Prism with `docker-compose config`, which needs no daemon: `make compare-compose`.

That command prints a project as one file without variables, and with the long form of each key.
Prism must find the same services in this file as in the original ones.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

from prism_client.compose.model import ComposeError, Project
from prism_client.compose.reader import parse_project, read_project
from tests.compose.generate import VARIABLES, write_project


def describe(project: Project, empty: set[str]) -> dict[str, Any]:
    """Return all values by their keys, without an order that means nothing.

    Args:
        project: The project.
        empty: Warnings about directories that Prism does not send, which are left out.
    """
    found: dict[str, Any] = {"name": project.name}
    for service in project.services:
        values = asdict(service)
        values |= values.pop("options")
        values["files"] = [
            each
            for each in values["files"]
            if not any(f" {each['source']} " in text for text in empty)
        ]
        del values["is_default"]  # Docker does not print extensions
        values["cpu"] = float(values.get("cpu", 0))
        values |= {f"env.{name}": value for name, value in values.pop("env").items()}
        for key in ("hostnames", "ports", "mounts"):
            values[key] = sorted(values.get(key, ()))
        found |= {f"{service.name}.{key}": value for key, value in values.items()}
    return found


def compare(path: Path) -> tuple[str, str]:
    """Return the result for a file or a directory, and its explanation."""
    name = "public" if path.is_file() else ""  # Prism would shorten a long one
    arguments = ("--file", path.name, "--project-name", name) if name else ()
    done = subprocess.run(
        ("docker-compose", *arguments, "config", "--format=json"),
        cwd=path.parent if arguments else path,
        env=VARIABLES | {"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    try:
        with mock.patch.dict(os.environ, HOME=VARIABLES["HOME"]):  # for ~ in paths
            ours = read_project(path, name=name, variables=VARIABLES)
    except ComposeError as error:
        return "refused by both" if done.returncode else "refused by Prism", error.message
    if done.returncode:
        return "refused by Docker", done.stderr.strip().splitlines()[-1]
    try:
        theirs = parse_project([done.stdout], Path("/"), VARIABLES)
    except ComposeError as error:
        return "different", f"what Docker prints is refused: {error.message}"
    empty = {each for each in ours.warnings if "is outside of the project" in each}
    left = describe(ours, empty)
    right = describe(theirs, empty)
    differences = [
        f"{key}: {left.get(key)!r} in Prism, {right.get(key)!r} in Docker"
        for key in sorted(left.keys() | right.keys())
        if left.get(key) != right.get(key)
    ]
    return "different" if differences else "same", "\n    ".join(differences)


def program_missing() -> str:
    """Return why this machine cannot compare; empty if it can.

    Debian 12 has version 1, which is another program and cannot print JSON.
    """
    if shutil.which("docker-compose"):
        version = subprocess.check_output(("docker-compose", "version", "--short"), text=True)
        if not version.startswith("1."):
            return ""
    return "needs docker-compose 2 or later, for example from conda-forge"


def generated(count: int, seed: int, top: Path) -> Iterator[Path]:
    """Write projects, and yield their directories."""
    for number in range(count):
        write_project(top / f"project-{number}", Random(f"{seed} {number}"))
        yield top / f"project-{number}"


def report(title: str, paths: Iterator[Path]) -> Counter[str]:
    """Print all results but "same", and return how often each occurs."""
    results: Counter[str] = Counter()
    for path in paths:
        result, explanation = compare(path)
        results[result] += 1
        if result != "same":
            print(f"{path}: {result}\n    {explanation}", flush=True)
    print(f"{title}: {', '.join(f'{count} {result}' for result, count in results.most_common())}")
    return results


def main() -> int:
    """Return 1 if Prism reads a file in another way than Docker."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=300)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "directories", type=Path, nargs="*", help="with compose files, at any depth"
    )
    options = parser.parse_args()
    if reason := program_missing():
        sys.exit(f"compare-compose {reason}")
    top = Path(tempfile.mkdtemp(prefix="compare-compose-"))
    results = report("generated", generated(options.count, options.seed, top))
    # A generator whose files are refused would compare nothing.
    has_failed = bool(results["different"]) or results["same"] < options.count / 2
    if not has_failed:
        shutil.rmtree(top)
    for directory in options.directories:
        files = (
            each
            for each in sorted(directory.rglob("*compose*"))
            if each.suffix in (".yml", ".yaml")
        )
        has_failed |= bool(report(str(directory), files)["different"])
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
