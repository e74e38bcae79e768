"""Prints the unit tests that the current change needs: `make check` runs them.

The change is everything that differs from the branch `main` of the remote, or from the last commit
if there is no remote. For each changed module these tests are needed: those in the folder of the
same name below `tests/unit`, and those that import the module.
"""

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[1]
UNIT = ROOT / "tests" / "unit"
#: Tests that hold for the whole tree and take about a second.
ALWAYS = ("tests/unit/test_docs.py",)


def changed_files() -> set[str]:
    """Return the changed and the new files, relative to the root."""
    base = _git("merge-base", "HEAD", "origin/main") or ["HEAD"]
    return {
        *_git("diff", "--name-only", "--diff-filter=d", base[0]),
        *_git("ls-files", "--others", "--exclude-standard"),
    }


def affected_tests(changed: set[str]) -> list[str]:
    """Return paths of test files and folders for pytest."""
    found = {*ALWAYS}
    modules = [path for path in changed if path.startswith("prism_") and path.endswith(".py")]
    for path in changed:
        if path.startswith("tests/unit/") and Path(path).name.startswith("test_"):
            found.add(path)
        elif path.startswith(("prism_", "tests/unit/")) and (folder := _test_folder(path)):
            found.add(folder)
    names = [re.escape(path.removesuffix(".py").replace("/", ".")) for path in modules]
    if names:
        imports = re.compile(rf"^from ({'|'.join(names)}) import", re.MULTILINE)
        for test in UNIT.rglob("test_*.py"):
            if imports.search(test.read_text(encoding="utf-8")):
                found.add(str(test.relative_to(ROOT)))
    return sorted(path for path in found if not _is_below(path, found))


def _test_folder(path: str) -> str:
    """Return the folder with the tests of a file's folder; empty if there is none."""
    plane, *rest = Path(path).parent.parts
    if plane == "tests":
        return str(Path(path).parent)
    plane = plane.removeprefix("prism_")
    for depth in range(min(len(rest), 2), 0, -1):
        folder = UNIT.joinpath(plane, *rest[:depth])
        if any(folder.glob("**/test_*.py")):
            return str(folder.relative_to(ROOT))
    return {"client": "tests/client", "cli": "tests/cli"}.get(plane, "")


def _is_below(path: str, others: set[str]) -> bool:
    return any(str(parent) in others for parent in Path(path).parents)


def _git(*arguments: str) -> list[str]:
    done = subprocess.run(
        ["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False
    )
    return done.stdout.split() if done.returncode == 0 else []


if __name__ == "__main__":
    print(" ".join(affected_tests(changed_files())))
