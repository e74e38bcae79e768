"""Finds the tests that a change needs: the unit tests for `make check`, the slow ones for CI.

For `make check`, the change is everything that differs from the branch `main` of the remote, or
from the last commit if there is no remote. For each changed module these tests are needed: those in
the folder of the same name below `tests/unit`, and those that import the module.
"""

import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

from tests import parts
from tests.kinds import ROOT, Kind
from tests.promises.table import read_promises

UNIT = ROOT / "tests" / "unit"
#: Tests that hold for the whole tree and take about a second.
ALWAYS = ("tests/unit/test_docs.py",)
#: If nothing else tells where a change begins, it has the commits of so long before the last one.
_RECENT_S: Final = 12 * 3600
#: For a slow file that `durations.toml` does not have yet: about the mean of the others.
_UNKNOWN_S: Final = 25
#: What a similar name counts, compared with an import.
_NAME_WEIGHT: Final = 0.25
#: Other folders need programs that `make test` does not install, or start no agent.
_COLLECTED: Final = tuple(
    f"tests/{each}/" for each in ("cli", "client", "integration", "security", "unit")
)
#: A test file with one of these does something else without root.
_DEPENDS_ON_ROOT: Final = re.compile(
    r"needs\.(agent_rights|network_namespaces|root\.(is_met|missing))"
)


def base_of_change(root: Path, given: str | None = None) -> str:
    """Return the commit before the change that CI tests.

    That is the first of these that exists: the given commit; the commit where this branch has left
    origin/main; HEAD if files are not committed; the newest commit that is half a day older than
    HEAD; the oldest commit of the clone.
    """
    [head] = _git(root, "rev-parse", "HEAD")
    if given:
        if found := _git(root, "rev-parse", "--verify", f"{given}^{{commit}}"):
            return found[0]
        print(f"This clone has no commit {given}, so it is not the base.", file=sys.stderr)
    if (found := _git(root, "merge-base", "HEAD", "origin/main")) and found != [head]:
        return found[0]
    if _git(root, "diff", "--name-only", "HEAD"):
        return head
    commits = [each.split() for each in _git(root, "log", "--first-parent", "--format=%H %ct")]
    since_s = int(commits[0][1]) - _RECENT_S
    return next((name for name, time_s in commits if int(time_s) < since_s), commits[-1][0])


def changed_files(base: str, root: Path = ROOT) -> set[str]:
    """Return the files that are changed or new since a commit, relative to the root."""
    return {
        *_git(root, "diff", "--name-only", "--diff-filter=d", base),
        *_git(root, "ls-files", "--others", "--exclude-standard"),
    }


def _test_files(root: Path) -> list[str]:
    return sorted(str(each.relative_to(root)) for each in root.glob("tests/**/test_*.py"))


def slow_files(root: Path = ROOT) -> dict[str, float]:
    """Return the seconds of each file that has tests for `make test-full`."""
    known = parts.durations("full")
    split = {each.partition("::")[0] for each in parts.FULL}
    return {
        file: known.get(file, _UNKNOWN_S)
        for file in _test_files(root)
        if file in known or file in split or not parts.is_quick(file)
    }


def files_without_root() -> list[str]:
    """Return the files of `make test` that show something else to an ordinary user than to root."""
    asking = [
        file
        for file in _test_files(ROOT)
        if file.startswith(_COLLECTED) and _DEPENDS_ON_ROOT.search((ROOT / file).read_text("utf-8"))
    ]
    return sorted(filter(parts.has_quick, {*asking, *parts.WITHOUT_ROOT}))


def select(
    changed: Iterable[str], files: Collection[str], kinds: Sequence[Kind], root: Path = ROOT
) -> list[str]:
    """Return the test files and kinds that some changed paths select, the most direct first.

    Changed test files come first. Each other path divides one point among all that use it, so a
    module that only one test imports counts more than one that all tests import. It divides a
    smaller amount among the files whose paths have a word of the path, or its package.
    """
    texts = {file: (root / file).read_text(encoding="utf-8") for file in files}
    users: dict[str, set[str]] = defaultdict(set)
    for file, text in texts.items():
        for path in _used_paths(file, text):
            users[path].add(file)
    for promise in read_promises():
        if (file := promise.test.partition("::")[0]) in files:
            users[promise.file].add(file)
    words = {file: _words(file) for file in files}
    points: dict[str, float] = defaultdict(float)
    changed = sorted(changed)
    for path in changed:
        direct = users[path] | {each.target for each in kinds if path.startswith(each.paths)}
        groups = [(direct, 1.0)]
        if path.startswith("prism_"):
            package = {Path(path).parts[0].removeprefix("prism_")}
            for wanted in (_words(path), package):
                groups.append(({file for file in files if words[file] & wanted}, _NAME_WEIGHT))
        for names, weight in groups:
            for name in names:
                points[name] += weight / len(names)
    tests = set(changed) & set(files)
    return sorted({*tests, *points}, key=lambda it: (it not in tests, -points[it], it))


def _used_paths(file: str, text: str) -> set[str]:
    """Return the paths that a test file may import or name, and its conftest.py files."""
    modules = re.findall(r"^ *(?:from|import) ([\w.]+)", text, re.M)
    for package, names in re.findall(r"^ *from ([\w.]+) import (\([^)]*|.*)", text, re.M):
        modules += [f"{package}.{name}" for name in re.findall(r"\w+", names)]
    return {
        *(f"{each.replace('.', '/')}.py" for each in modules),
        *re.findall(r"[\w-]+(?:/[\w.-]*\w)+", text),
        *(str(folder / "conftest.py") for folder in Path(file).parents),
    }


def _words(path: str) -> set[str]:
    """Return the words of a path in the singular, without its first folder."""
    found = re.findall("[a-z0-9]+", str(Path(path).with_suffix("")).partition("/")[2])
    return {each.removesuffix("s") for each in found} - {"test", "unit", "integration"}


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


def _git(root: Path, *arguments: str) -> list[str]:
    """Return the lines that git prints; none if it fails, as for a branch that does not exist."""
    done = subprocess.run(
        ["git", *arguments], cwd=root, capture_output=True, text=True, check=False
    )
    return done.stdout.splitlines() if done.returncode == 0 else []


def main(arguments: Sequence[str]) -> None:
    """Print the tests for `make check`, or with --without-root those for `make test-rootless`."""
    if "--without-root" in arguments:
        print(*files_without_root())
    else:
        base = _git(ROOT, "merge-base", "HEAD", "origin/main") or ["HEAD"]
        print(*affected_tests(changed_files(base[0])))


if __name__ == "__main__":
    main(sys.argv[1:])
