"""Runs the tests of the providers for agent frameworks: `make providers [PROVIDER=NAME]`.

Each folder here with a requirements.txt is a provider; its extra of the Python SDK, if any, has the
same name. Its tests run in a virtual environment of their own, in build/providers/NAME, into which
the SDK's wheel is installed with that extra, as users do it. They use a cluster on this machine,
which is stopped afterwards. With PRISM_API set, they use that cluster. A provider that needs
another kind of cluster has the program own_cluster.py, which starts one and runs the tests in it.
"""

import argparse
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.rigs.prismctl_up import LocalDaemons

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
ENVIRONMENTS = ROOT / "build" / "providers"
#: Programs of Prism, for tests that call prismctl.
PROGRAMS = ROOT / ".venv" / "bin"
#: Minor version of the newest Python that the SDK supports.
NEWEST_PYTHON = 14


def providers() -> list[str]:
    """Return the names of all providers."""
    return sorted(path.parent.name for path in HERE.glob("*/requirements.txt"))


def build_wheel(folder: Path) -> Path:
    """Build the wheel of the Python SDK."""
    pip = (sys.executable, "-m", "pip", "wheel", "-q", "--disable-pip-version-check")
    command = (*pip, "--no-deps", "-w", folder, ROOT / "prism_client")
    subprocess.run(command, env=clean_environment(), check=True)
    [wheel] = folder.glob("*.whl")
    return wheel


def install(provider: str, wheel: Path, base_python: str) -> Path:
    """Install a provider as its users do, with what its tests need. Return its interpreter."""
    folder = ENVIRONMENTS / provider
    python = folder / "bin" / "python"
    if not python.exists():
        subprocess.run((base_python, "-m", "venv", "--clear", folder), check=True)
    pip = (python, "-m", "pip", "install", "-q", "--disable-pip-version-check")
    requirements = (
        *("-r", HERE / "requirements.txt"),
        *("-r", HERE / provider / "requirements.txt"),
    )
    extra = provider.replace("_", "-")  # older releases of pip do not normalize the name
    environment = clean_environment()
    subprocess.run((*pip, f"{wheel}[{extra}]", *requirements), env=environment, check=True)
    # Packages whose tested parts run without their large dependencies, such as PyTorch.
    if (bare := HERE / provider / "without-dependencies.txt").exists():
        subprocess.run((*pip, "--no-deps", "-r", bare), env=environment, check=True)
    # The version of the wheel is the same as last time, but its contents may have changed.
    again = ("--force-reinstall", "--no-deps", wheel)
    subprocess.run((*pip, *again), env=environment, check=True)
    return python


def oldest_python(provider: str) -> tuple[int, ...]:
    """Return the version of Python that a provider needs.

    Its requirements.txt says so with a line such as `# python>=3.12`.
    """
    text = (HERE / provider / "requirements.txt").read_text()
    match = re.search(r"^# python>=(3(\.\d+)+)$", text, re.MULTILINE)
    return tuple(map(int, match[1].split("."))) if match else (3, 0)


def missing_python(provider: str) -> str:
    """Return the message for a machine that has no Python for a provider."""
    version = ".".join(map(str, oldest_python(provider)))
    return f"{provider} needs Python {version} or later in PATH; get it with uv or pyenv"


def find_python(oldest: tuple[int, ...]) -> str | None:
    """Return an interpreter with at least this version: this one, or one in PATH that runs.

    pyenv puts a program into PATH for each version that it has, but only the chosen ones run.
    """
    if sys.version_info >= oldest:
        return sys.executable
    # Debian has ensurepip, which a virtual environment needs, in a package of its own.
    check = f"import ensurepip, sys; sys.exit(sys.version_info < {oldest})"
    for minor in range(oldest[1], NEWEST_PYTHON + 1):
        for folder in os.get_exec_path():
            if found := shutil.which(f"python3.{minor}", path=folder):
                command = (found, "-c", check)
                if subprocess.run(command, capture_output=True, check=False).returncode == 0:
                    return found
    return None


def clean_environment() -> dict[str, str]:
    """Return the environment without the variables that lead Python to the checkout."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}


@contextlib.contextmanager
def cluster() -> Iterator[str]:
    """Run a cluster, or use that of PRISM_API. Yields the addresses of its control nodes."""
    if given := os.environ.get("PRISM_API"):
        yield given
        return
    with (
        tempfile.TemporaryDirectory(prefix="prism-providers-") as folder,
        LocalDaemons(Path(folder, "run"), agents=2) as daemons,
    ):
        yield daemons.api


def has_own_cluster(provider: str) -> bool:
    """Return whether the tests of a provider do not use the common cluster."""
    return (HERE / provider / "own_cluster.py").exists()


def run_tests(provider: str, python: Path, api: str, arguments: list[str]) -> bool:
    """Run the tests of a provider, and return whether they passed."""
    print(f"\n── {provider} ──", flush=True)
    environment = clean_environment() | {
        "PATH": f"{python.parent}:{os.environ.get('PATH', os.defpath)}:{PROGRAMS}",
        "PRISM_API": api,
    }
    command = [str(python), "-m", "pytest", *arguments]
    if has_own_cluster(provider):
        command[:0] = (sys.executable, "-m", f"tests.providers.{provider}.own_cluster")
        environment["PYTHONPATH"] = f"{ROOT}{os.pathsep}{ROOT / 'proto'}"
    # This module enters a network namespace, where the threads of earlier tests would not follow.
    apart = HERE / provider / "test_own_cluster.py"
    parts: list[tuple[str, ...]] = [(str(HERE / provider), f"--ignore={apart}")]
    if apart.exists():
        parts.append((str(apart),))
    statuses = {subprocess.call([*command, *it], cwd=HERE, env=environment) for it in parts}
    return statuses - {pytest.ExitCode.NO_TESTS_COLLECTED} == {0}


def main() -> int:
    """Run the command from the command line, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, usage="run.py [PROVIDER…] [-- PYTEST…]")
    parser.add_argument("providers", nargs="*", metavar="PROVIDER", help="default: all")
    split = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    wanted = parser.parse_args(sys.argv[1:split]).providers or providers()
    if unknown := set(wanted) - set(providers()):
        parser.error(f"no provider {', '.join(unknown)}; there are {', '.join(providers())}")
    bases: dict[str, str] = {}
    for provider in wanted:
        oldest = oldest_python(provider)
        if found := find_python(oldest):
            bases[provider] = found
        else:
            print(f"skipped: {missing_python(provider)}", flush=True)
    if not bases:
        return 1
    # Stop the cluster also when this program is asked to end.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="prism-wheel-") as folder:
        wheel = build_wheel(Path(folder))
        pythons = {provider: install(provider, wheel, base) for provider, base in bases.items()}
    with contextlib.nullcontext("") if all(map(has_own_cluster, pythons)) else cluster() as api:
        failed = [
            provider
            for provider, python in pythons.items()
            if not run_tests(provider, python, api, sys.argv[split + 1 :])
        ]
    if failed:
        print(f"providers: the tests of {', '.join(failed)} failed", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
