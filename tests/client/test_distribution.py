"""The distribution of the Python SDK: what `pip install` brings, and what it does not."""

import importlib.metadata
import re
import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

import grimp
import pytest
from hatchling.builders.wheel import WheelBuilder
from packaging.requirements import Requirement

from tests.rigs.programs import run_program

ROOT = Path(__file__).parents[2]
NAME = "prism-sandboxes-client"
#: All that an installation contains. A new dependency must be worth the conflicts it may cause with
#: the packages of users.
DISTRIBUTIONS = {NAME, "googleapis-common-protos", "grpcio", "protobuf", "typing-extensions"}

LIST_DISTRIBUTIONS = """
import importlib.metadata
for distribution in importlib.metadata.distributions():
    print(distribution.name.lower().replace("_", "-"))
"""
IMPORT_ALL = """
import importlib, pkgutil
import prism_client
for module in pkgutil.iter_modules(prism_client.__path__):
    importlib.import_module(f"prism_client.{module.name}")
for name in prism_client.__all__:
    getattr(prism_client, name)
print(prism_client.__file__)
"""
#: Python on Windows has none of these. The modules that were loaded before keep what they need.
HIDE_LINUX = """
import os, signal, sys
for name in [name for name in sys.modules if name.startswith("prism_")]:
    del sys.modules[name]
for name in ("fcntl", "grp", "pwd", "resource", "termios"):
    sys.modules[name] = None
for name in (
    "O_CLOEXEC", "O_DIRECTORY", "O_NOCTTY", "O_NOFOLLOW", "O_NONBLOCK", "O_PATH", "SEEK_DATA",
    "SEEK_HOLE", "chown", "fork", "geteuid", "getuid", "pread", "pwrite", "uname",
):
    delattr(os, name)
for name in ("SIGALRM", "SIGCONT", "SIGHUP", "SIGKILL", "SIGPIPE", "SIGTSTP", "SIGWINCH"):
    delattr(signal, name)
sys.platform = "win32"
"""


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    return run_program(*command, cwd=cwd, timeout_s=60).stdout


def copy_distribution(name: str, target: Path) -> None:
    """Install a package and its dependencies as they are in this environment. Needs no network."""
    distribution = importlib.metadata.distribution(name)
    for file in distribution.files or ():
        if ".." not in file.parts and "__pycache__" not in file.parts:
            (target / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file.locate(), target / file)
    copy_dependencies(distribution.requires or [], target)


def copy_dependencies(requirements: list[str], target: Path) -> None:
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            copy_distribution(requirement.name, target)


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the interpreter of an environment that has only the SDK and its dependencies."""
    root = tmp_path_factory.mktemp("sdk")
    build = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", root)
    run(*build, cwd=ROOT / "prism_client")
    [wheel] = root.glob("*.whl")
    assert wheel.name.endswith("-py3-none-any.whl")
    venv.create(root / "env")
    python = root / "env" / "bin" / "python"
    pip = (sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check")
    run(*pip, "install", "--no-index", "--no-deps", wheel)
    [packages] = (root / "env").glob("lib/python*/site-packages")
    [metadata] = importlib.metadata.distributions(name=NAME, path=[str(packages)])
    copy_dependencies(metadata.requires or [], packages)
    return python


def test_the_sdk_works_without_the_dependencies_of_the_servers(python: Path) -> None:
    assert set(run(python, "-I", "-c", LIST_DISTRIBUTIONS).split()) == DISTRIBUTIONS
    assert str(python.parents[1]) in run(python, "-I", "-W", "error", "-c", IMPORT_ALL)


def test_the_sdk_can_be_imported_on_windows(python: Path) -> None:
    run(python, "-I", "-c", IMPORT_ALL + HIDE_LINUX + IMPORT_ALL)


def test_the_sdk_has_no_code_that_only_servers_need() -> None:
    graph = grimp.build_graph("prism_client", "prism_contract", "prism_formats", cache_dir=None)
    needed = graph.find_upstream_modules("prism_client", as_package=True)
    installed = graph.find_descendants("prism_contract") | graph.find_descendants("prism_formats")
    packages = {each for each in installed if graph.find_children(each)}
    assert installed - packages <= needed, (
        "move them to prism_daemon_base, or to the package that uses them"
    )


def test_timeouts_are_caught_with_python_3_10() -> None:
    """Its asyncio and concurrent.futures raise classes of their own, which mypy does not notice."""
    caught = re.compile(r"(except|suppress)\b.*(?<![\w.])TimeoutError")
    found = [
        f"{path.relative_to(ROOT)}: use asyncio.TimeoutError"
        for path in (ROOT / "prism_client").rglob("*.py")
        if caught.search(path.read_text(encoding="utf-8"))
    ]
    assert not found


def test_the_whole_of_prism_has_the_same_files_as_the_sdk(python: Path) -> None:
    """So both distributions can be in one environment."""
    [packages] = python.parents[1].glob("lib/python*/site-packages")
    [sdk] = importlib.metadata.distributions(name=NAME, path=[str(packages)])
    of_sdk = {str(it) for it in sdk.files or () if it.suffix != ".pyc" and "-" not in it.parts[0]}
    folders = {it.partition("/")[0] for it in of_sdk}
    whole = {it.distribution_path for it in WheelBuilder(str(ROOT)).recurse_included_files()}
    assert {it for it in whole if it.partition("/")[0] in folders} == of_sdk
    everything = {path.parent.name for path in ROOT.glob("prism_*/__init__.py")} | {"prism"}
    assert {it.partition("/")[0] for it in whole} == everything
    assert {f"{it}/py.typed" for it in folders} <= of_sdk


def test_the_whole_of_prism_has_the_extras_and_entry_points_of_the_sdk() -> None:
    whole = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    sdk = tomllib.loads((ROOT / "prism_client/pyproject.toml").read_text())["project"]
    assert whole["entry-points"] == sdk["entry-points"]
    for extra, requirements in sdk["optional-dependencies"].items():
        assert whole["optional-dependencies"][extra] == requirements
    required = {Requirement(it).name for it in whole["dependencies"]}
    assert required >= DISTRIBUTIONS - {NAME}


def test_dir_lists_the_names_that_are_not_imported_yet() -> None:
    program = "import prism_client; assert {'Prism', 'Sandbox'} <= set(dir(prism_client))"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)
