"""Compares Prism with `docker-compose config`, which needs no daemon: `make compare-compose`.

That command prints a project as one file without variables, and with the long form of each key.
Prism must find the same services in this file as in the original ones. Names and variables are
taken from it without Prism's reader, so that a fault of the reader cannot hide on both sides.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest import mock

from prism_client.compose.model import ComposeError, Project
from prism_client.compose.reader import parse_project, read_project
from tests.compose.generate import VARIABLES, write_project

#: Docker Compose takes a last line `NAME` without a line end for the value of a variable without a
#: name. Prism reads it like any other line, so Docker gets the line end, and runs again.
_WITH_LINE_END: Final = "same only if Docker gets a last line end"
RESULTS: Final = (
    "same",
    _WITH_LINE_END,
    "refused by both",
    "refused by Prism",
    "refused by Docker",
    "different",
)
#: A file or a directory, and the environment in which both programs read it.
Case = tuple[Path, Mapping[str, str]]


def describe(project: Project, empty: set[str]) -> dict[str, Any]:
    """Return all values by their keys, without an order that means nothing.

    Args:
        project: The project.
        empty: Warnings about directories that Prism does not send, which are left out.
    """
    found: dict[str, Any] = {}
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
        values["extra_hosts"] = [
            re.sub("[:=]", "=", it, count=1) for it in values.get("extra_hosts", ())
        ]
        # What Docker prints has no directory, so each path is inside.
        values["writable_binds"] = [(it.source, it.target) for it in service.writable_binds]
        for key in ("hostnames", "ports", "mounts", "extra_hosts"):
            values[key] = sorted(values.get(key, ()))
        found |= {f"{service.name}.{key}": value for key, value in values.items()}
    return found


def run_docker(case: Case) -> subprocess.CompletedProcess[str]:
    """Run `docker-compose config`."""
    path, environment = case
    # Prism would shorten a long name.
    arguments = ("--file", path.name, "--project-name", "public") if path.is_file() else ()
    return subprocess.run(
        ("docker-compose", *arguments, "config", "--format=json"),
        cwd=path.parent if arguments else path,
        env={**environment, "PATH": os.environ["PATH"], "DOCKER_HOST": "unix:///nonexistent"},
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        timeout=300,
        check=False,
    )


def run_docker_with_line_ends(case: Case) -> subprocess.CompletedProcess[str]:
    """Run `docker-compose config` with a last line end in each env file of a project."""
    saved = {each: each.read_bytes() for each in case[0].rglob("*.env")}
    try:
        for file, content in saved.items():
            file.write_bytes(content + b"\n")
        return run_docker(case)
    finally:
        for file, content in saved.items():
            file.write_bytes(content)


def compare(case: Case, done: subprocess.CompletedProcess[str]) -> tuple[str, str]:
    """Return one of RESULTS, and its explanation. `done` is Docker's run."""
    path, environment = case
    refusal = f"no message\n{done.stderr}".strip().splitlines()[-1] if done.returncode else ""
    try:
        with (
            mock.patch.dict(os.environ, HOME=VARIABLES["HOME"]),  # for ~ in paths
            contextlib.chdir(path.parent if path.is_file() else path),
        ):
            name = "public" if path.is_file() else ""
            ours = read_project(path, name=name, variables=environment)
    except ComposeError as error:
        return "refused by both" if refusal else "refused by Prism", error.message
    if refusal:
        return "refused by Docker", refusal
    same = "same"
    printed = json.loads(done.stdout)
    if path.is_dir() and any(
        "" in it.get("environment", {}) for it in printed["services"].values()
    ):
        same = _WITH_LINE_END
        done = run_docker_with_line_ends(case)
        if done.returncode:
            return "different", f"Docker refuses it with last line ends: {done.stderr}"
        printed = json.loads(done.stdout)
    services = printed["services"]
    try:
        theirs = parse_project([done.stdout], Path("/"), VARIABLES, profiles=["*"])
    except ComposeError as error:
        return "different", f"what Docker prints is refused: {error.message}"
    empty = {each for each in ours.warnings if "is outside of the project" in each}
    left = describe(ours, empty)
    right = describe(theirs, empty)
    # The name of a sandbox has `-` in place of other signs.
    left["name"] = ours.name.replace("-", "")
    right["name"] = printed["name"].replace("-", "").replace("_", "")
    left["services"] = sorted(each.name for each in ours.services)
    right["services"] = sorted(services)
    for service, values in services.items():
        for key, value in values.get("environment", {}).items():
            right[f"{service}.env.{key}"] = value and value.replace("$$", "$")
    differences = [
        f"{key}: {left.get(key)!r} in Prism, {right.get(key)!r} in Docker"
        for key in sorted(left.keys() | right.keys())
        if left.get(key) != right.get(key)
    ]
    return "different" if differences else same, "\n    ".join(differences)


def program_missing() -> str:
    """Return why this machine cannot compare; empty if it can.

    Older versions read some files differently, and Debian's are older.
    """
    if shutil.which("docker-compose"):
        version = subprocess.getoutput("docker-compose version --short")
        if version.startswith(("5.", "dev")):  # the build of conda-forge has no number
            return ""
    return "needs docker-compose 5, which `make compare-compose` gets if micromamba is installed"


def generated(count: int, seed: int, top: Path) -> Iterator[Case]:
    """Write projects. The same seed gives the same projects."""
    for number in range(count):
        directory = top / f"project-{number}"
        yield directory, write_project(directory, Random(f"{seed} {number}"))


def report(title: str, cases: list[Case]) -> Counter[str]:
    """Print all results but "same", and return how often each occurs."""
    results: Counter[str] = Counter()
    # The threads end before `compare` changes the environment and the directory of this process.
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        runs = list(pool.map(run_docker, cases))
    for case, done in zip(cases, runs, strict=True):
        result, explanation = compare(case, done)
        results[result] += 1
        if result != "same":
            own = [f"{key}={it}" for key, it in case[1].items() if key not in VARIABLES]
            print(f"{case[0]}: {result}", *own, f"\n    {explanation}", flush=True)
    print(f"{title}: {', '.join(f'{results[each]} {each}' for each in RESULTS)}")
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
    top = Path(tempfile.mkdtemp(prefix="compare-compose-")).resolve()
    results = report("generated", list(generated(options.count, options.seed, top)))
    # A generator whose files are refused would compare nothing.
    has_failed = bool(results["different"]) or results["same"] < options.count * 0.75
    if not has_failed:
        shutil.rmtree(top)
    for directory in options.directories:
        files: list[Case] = [
            (each, VARIABLES)
            for each in sorted(directory.resolve().rglob("*compose*"))
            if each.suffix in (".yml", ".yaml")
        ]
        has_failed |= bool(report(str(directory), files)["different"])
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
