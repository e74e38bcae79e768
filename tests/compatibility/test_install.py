"""One command installs Prism, or only its SDK, from a git URL. Dependencies come from the index."""

import os
import re
import shutil
import sys
import venv
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from prism_contract import __version__
from tests import needs
from tests.compatibility import releases
from tests.rigs.prismctl_up import LocalDaemons
from tests.rigs.programs import ROOT, run_program

# Only against a hang: the first run downloads all dependencies.
pytestmark = [pytest.mark.timeout(900), needs.programs("git")]

#: Starts a program where it cannot import from the checkout.
_OUTSIDE: Final = ("env", "--chdir=/", "--unset=PYTHONPATH")
_PROGRAM: Final = """
import prism_client
with prism_client.Sandbox.create() as sandbox:
    print(sandbox.exec("python3 -c 'print(6 * 7)'").stdout.strip(), prism_client.__file__)
"""


def _pip(environment: Path, *words: str | Path) -> str:
    """Run pip for a virtual environment, which is created if it is missing."""
    if not environment.exists():
        venv.create(environment, symlinks=True)
    pip = (sys.executable, "-m", "pip", "--python", environment / "bin/python")
    return run_program(*_OUTSIDE, *pip, "--disable-pip-version-check", *words).stdout


def _install(environment: Path, requirement: str) -> Path:
    """Install with the tested versions, and check which names pip has looked for."""
    options = ("-vv", "--no-compile", "-c", ROOT / "constraints.txt")
    log = _pip(environment, "install", *options, requirement)
    searched = set(re.findall(r"to search for versions of ([\w.-]+):", log))
    assert "grpcio" in searched
    assert [name for name in searched if name.lower().startswith("prism")] == []
    return environment


def _check_program(environment: Path, cluster: LocalDaemons) -> None:
    python = (*_OUTSIDE, environment / "bin/python")
    done = run_program(*python, "-c", _PROGRAM, env=os.environ | {"PRISM_API": cluster.api})
    answer, module = done.stdout.split()
    assert answer == "42"
    assert Path(module).is_relative_to(environment)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A repository with the files of this checkout, also those that are not committed yet."""
    root = tmp_path_factory.mktemp("repository")
    listed = run_program("git", "ls-files", "-zco", "--exclude-standard", cwd=ROOT).stdout
    for name in listed.split("\0"):
        if (ROOT / name).is_file():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, root / name)
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.org")
    for words in (("init",), ("add", "--all"), ("commit", "--no-gpg-sign", "--message=Prism")):
        run_program(*git, *words, cwd=root)
    # The pip of Debian 12 refuses `NAME @ URL` if the URL has no host.
    return f"git+file://localhost{root}"


@pytest.fixture(scope="module")
def whole(url: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return _install(tmp_path_factory.mktemp("whole") / "env", url)


@pytest.fixture(scope="module")
def cluster(whole: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalDaemons]:
    needs.sandboxes.check()
    made = LocalDaemons(tmp_path_factory.mktemp("cluster") / "run", prefix=_OUTSIDE)
    made.installation = whole
    with made:
        yield made


def test_prism_from_a_git_url_runs_sandboxes(whole: Path, cluster: LocalDaemons) -> None:
    assert cluster.prismctl("run", "python3", "-c", "print(6 * 7)") == "42\n"
    _check_program(whole, cluster)


def test_the_sdk_from_a_git_url_comes_alone(
    url: str, cluster: LocalDaemons, tmp_path: Path
) -> None:
    requirement = f"prism-sandboxes-client[compose] @ {url}#subdirectory=prism_client"
    sdk = _install(tmp_path / "env", requirement)
    installed = {line.partition("==")[0] for line in _pip(sdk, "list", "--format=freeze").split()}
    assert {"prism-sandboxes-client", "PyYAML"} <= installed
    assert not {"prism-sandboxes", "typer"} & installed
    _check_program(sdk, cluster)


def test_prism_refuses_to_start_if_another_sdk_has_replaced_or_removed_its_files(
    whole: Path, tmp_path: Path
) -> None:
    mixed = shutil.copytree(whole, tmp_path / "env", symlinks=True)
    # The scripts of the copy would start the Python of the original.
    python = (*_OUTSIDE, mixed / "bin/python", "-m")
    assert __version__ in run_program(*python, "prism_cli", "--version").stdout

    old_sdk = releases.source(releases.RELEASED) / "prism_client"
    build = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path)
    run_program(*build, cwd=old_sdk)
    _pip(mixed, "install", "--no-index", "--no-compile", *tmp_path.glob("*.whl"))
    said = run_program(*python, "prism_cli", "--version", status=1).stderr
    assert f"has Prism {__version__}, but the SDK 0.1.0" in said

    _pip(mixed, "uninstall", "--yes", "prism-sandboxes-client")
    said = run_program(*python, "prism_cli", "--version", status=1).stderr
    assert "the SDK's files were removed" in said
    assert "--force-reinstall" in said
