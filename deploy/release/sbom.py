"""Prints what the Debian package contains, in CycloneDX. The argument is the unpacked package."""

import json
import os
import platform
import shlex
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import PackageMetadata, distributions
from pathlib import Path
from typing import Any
from urllib.parse import quote

from packaging.utils import canonicalize_name

from prism_contract import __version__

ROOT = Path(__file__).parents[2]
NAME = "prism-sandboxes"
Component = dict[str, Any]


def _component(kind: str, name: str, version: str, licence: str | None) -> Component:
    url = f"pkg:{kind}/{quote(name)}@{quote(version)}"
    licences = {"licenses": [{"expression": licence}]} if licence else {}
    return {"type": "library", "name": name, "version": version, "purl": url, **licences}


def python_packages(package: Path) -> Iterator[Component]:
    folders = [str(each) for each in package.glob("opt/prism/lib/python*/site-packages")]
    for each in distributions(path=folders):
        # Prism is the subject of the SBOM. A package URL would send scanners to PyPI for it.
        if each.name == NAME:
            continue
        licence = each.metadata.get("License-Expression")
        component = _component("pypi", canonicalize_name(each.name), each.version, licence)
        if not licence and (names := _licence_names(each.metadata)):
            component["licenses"] = [{"license": {"name": name}} for name in names]
        yield component


def _licence_names(metadata: PackageMetadata) -> list[str]:
    """Return the licences of a package that has no SPDX expression (PEP 639)."""
    text = metadata.get("License", "").strip()
    if text and "\n" not in text:  # others have the whole licence in this field
        return [text]
    classifiers = metadata.get_all("Classifier", [])
    return [each.rpartition(" :: ")[2] for each in classifiers if each.startswith("License :: ")]


def console_packages() -> Iterator[Component]:
    """Yield the packages in the scripts of the web console."""
    lock = json.loads(
        (ROOT / "prism_gateway/console/package-lock.json").read_text(encoding="utf-8")
    )
    for path, each in lock["packages"].items():
        if path and not each.get("dev"):
            name = path.rpartition("node_modules/")[2]
            yield _component("npm", name, each["version"], each.get("license"))


def _output(*command: str) -> str:
    return subprocess.check_output(command, text=True).strip()


def c_library() -> Component:
    """Return the C library that $CC links into the supervisor and the relay."""
    archive = _output(*shlex.split(os.environ.get("CC", "cc")), "-print-file-name=libc.a")
    owner = _output("dpkg-query", "--search", os.path.realpath(archive)).partition(": ")[0]
    name, version = _output("dpkg-query", "--show", "-f", "${Package} ${Version}", owner).split()
    system = platform.freedesktop_os_release()["ID"]
    return _component(f"deb/{system}", name, version, "LGPL-2.1-or-later")


def describe(package: Path) -> dict[str, Any]:
    found = (*python_packages(package), *console_packages(), c_library())
    by_url = {each["purl"]: each for each in found}
    prism = {"type": "application", "name": NAME, "version": __version__}
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": prism},
        "components": [by_url[url] for url in sorted(by_url)],
    }


if __name__ == "__main__":
    # Only `make release` installs this package.
    from cyclonedx.schema import SchemaVersion
    from cyclonedx.validation.json import JsonStrictValidator

    text = json.dumps(describe(Path(sys.argv[1])), indent=1)
    if problem := JsonStrictValidator(SchemaVersion.V1_6).validate_str(text):
        sys.exit(f"release: the SBOM does not fit the schema of CycloneDX: {problem}")
    print(text)
