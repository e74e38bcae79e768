"""The files of a release on empty systems: `make install-test`.

PYTHONS names more Pythons for the wheels: directories with bin/python3 that still work after a
move, such as those of conda or uv. KEYRING has the keys of Ubuntu's archive.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import needs
from tests.release import files
from tests.rigs.programs import ROOT

pytestmark = pytest.mark.timeout(2400)

#: With the version of their Python.
_SUITES = {"bookworm": "3.11", "trixie": "3.13", "noble": "3.12"}
_KEYRING = Path(os.environ.get("KEYRING", "/usr/share/keyrings/ubuntu-archive-keyring.gpg"))
_UV = ROOT / "build/uv/bin/uv"


def _in_container(suite: str, version: str, given: Path) -> None:
    """Run tests/package/first_use.sh. It has no network, so it gets all wheels that pip needs."""
    pip = (sys.executable, "-m", "pip", "download", "-q", "--only-binary=:all:")
    options = (f"--python-version={version}", f"--dest={given / 'wheels'}")
    subprocess.run([*pip, *options, files.linux_wheel()], check=True)
    (systems := ROOT / "build/systems").mkdir(parents=True, exist_ok=True)
    variables = {
        "TEST": "first_use.sh",
        "FILES": str(given),
        "TIMEOUT_S": "1500",
        "SUITE": suite,
        "SYSTEM": str(systems / f"{suite}.tar"),
    }
    command = (ROOT / "tests/package/run.sh", files.package())
    subprocess.run(command, env=os.environ | variables, check=True)


@pytest.mark.parametrize("suite", _SUITES)
def test_wheels_and_package_work_and_leave_no_trace(suite: str, tmp_path: Path) -> None:
    if suite == "noble":
        needs.Need(
            f"the keys of Ubuntu's archive in {_KEYRING}",
            _KEYRING.exists,
            "set KEYRING to their file",
        ).check()
    _in_container(suite, _SUITES[suite], tmp_path / "files")


@pytest.mark.parametrize("python", os.environ.get("PYTHONS", "").split())
def test_wheels_work_with_another_python(python: str, tmp_path: Path) -> None:
    shutil.copytree(python, tmp_path / "files/python", symlinks=True)
    version = subprocess.check_output([f"{python}/bin/python3", "-V"], text=True).split()[1]
    _in_container("bookworm", version, tmp_path / "files")


def test_the_package_for_arm64_runs_a_sandbox(tmp_path: Path) -> None:
    needs.programs("qemu-system-aarch64", remedy="apt-get install qemu-system-arm").check()
    machine = ROOT / "build/arm64-release"
    installed = machine / "root/opt/prism"
    subprocess.run([ROOT / "tests/vm/arm64_root.sh", machine], check=True)
    # This machine does the work of dpkg, which would take many minutes under emulation.
    subprocess.run(["dpkg-deb", "-x", files.package("arm64"), tmp_path], check=True)
    shutil.rmtree(installed, ignore_errors=True)
    shutil.copytree(tmp_path / "opt/prism", installed, symlinks=True)
    python = (machine / "root/usr/bin/python3").readlink()
    compiler = (Path("/usr/bin") / python, "-m", "compileall", "-q")
    subprocess.run([*compiler, installed / "lib" / python], check=True)
    command = (ROOT / "tests/vm/run.sh", "--noconftest", "-rP", "tests/release/on_arm64.py")
    variables = {"KERNEL": "arm64", "ARM64": str(machine), "TIMEOUT_S": "1800"}
    subprocess.run(command, env=os.environ | variables, check=True)


@pytest.mark.parametrize("python", ["3.11", "3.14"])
@pytest.mark.parametrize(
    "system", ["aarch64-apple-darwin", "x86_64-apple-darwin", "x86_64-pc-windows-msvc"]
)
def test_prismctl_needs_no_compiler_on_other_systems(
    system: str, python: str, tmp_path: Path
) -> None:
    # pip would choose the dependencies for Linux, also with --platform.
    wheel = files.find("prism_sandboxes-*-any.whl")
    uv = (_UV, "pip", "install", "--dry-run", "--only-binary=:all:", f"--python={sys.executable}")
    options = (f"--python-platform={system}", f"--python-version={python}", f"--target={tmp_path}")
    subprocess.run([*uv, *options, wheel], check=True)


@pytest.mark.parametrize(
    ("system", "refused"),
    [
        ("darwin", "local|bench"),
        ("win32", "local|bench|docker|ssh"),
    ],
)
def test_prismctl_uses_only_what_python_has_on_other_systems(system: str, refused: str) -> None:
    options = (f"--platform={system}", f"--cache-dir=.mypy_cache/{system}")
    sources = (f"--exclude=prism_cli/({refused})/", "--follow-imports=silent", "prism_cli")
    subprocess.run([sys.executable, "-m", "mypy", *options, *sources], cwd=ROOT, check=True)
