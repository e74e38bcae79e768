"""Which commits are the change, and which slow tests their paths select."""

import os
from pathlib import Path

from tests import affected, parts
from tests.kinds import ROOT, Kind
from tests.promises.table import read_promises
from tests.rigs.programs import run_program


def git(root: Path, *arguments: str, hour: int = 0) -> str:
    settings = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=0")
    variables = os.environ | {"GIT_COMMITTER_DATE": f"{1_800_000_000 + hour * 3600} +0000"}
    return run_program("git", *settings, *arguments, cwd=root, env=variables).stdout.strip()


def commit(root: Path, hour: int) -> str:
    (root / f"file{hour}").write_text("")
    git(root, "add", ".")
    git(root, "commit", "-m", "a change", hour=hour)
    return git(root, "rev-parse", "HEAD")


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_each_clone_has_a_base_of_its_change(tmp_path: Path) -> None:
    git(tmp_path, "init")
    first = commit(tmp_path, 0)
    old = commit(tmp_path, 1)
    assert affected.base_of_change(tmp_path) == first
    recent = commit(tmp_path, 20)
    head = commit(tmp_path, 24)
    assert affected.base_of_change(tmp_path) == old
    assert affected.changed_files(old, tmp_path) == {"file20", "file24"}

    git(tmp_path, "update-ref", "refs/remotes/origin/main", recent)
    assert affected.base_of_change(tmp_path) == recent
    assert affected.base_of_change(tmp_path, "HEAD~3") == first
    assert affected.base_of_change(tmp_path, "0" * 40) == recent

    git(tmp_path, "update-ref", "refs/remotes/origin/main", head)
    assert affected.base_of_change(tmp_path) == old
    (tmp_path / "file0").write_text("not committed")
    assert affected.base_of_change(tmp_path) == head


def test_the_most_directly_selected_tests_come_first(tmp_path: Path) -> None:
    files = {
        "tests/test_edited.py": "",
        "tests/test_only_user.py": "from prism_a import (\n    rare,\n)",
        "tests/test_one.py": "from tests.rigs.common import start",
        "tests/test_two.py": "import tests.rigs.common",
        "tests/test_volumes.py": "",
        "tests/test_other.py": "from prism_a.other import thing",
    }
    write(tmp_path, files)
    changed = ("tests/rigs/common.py", "prism_a/rare.py", "prism_a/volume/b.py", *list(files)[:1])
    assert affected.select(changed, files, (), tmp_path) == list(files)[:-1]


def test_pages_fixtures_promises_and_runners_select_their_tests(tmp_path: Path) -> None:
    promise = read_promises()[0]
    guard = promise.test.partition("::")[0]
    files = {"tests/a/test_page.py": 'ROOT / "docs/page.md"', guard: ""}
    write(tmp_path, files)
    kinds = [Kind("chaos", 1, paths=("tests/chaos/",)), Kind("lint", 1)]
    for path, expected in (
        ("docs/page.md", ["tests/a/test_page.py"]),
        ("tests/a/conftest.py", ["tests/a/test_page.py"]),
        (promise.file, [guard]),
        ("tests/chaos/run.py", ["chaos"]),
        ("README.md", []),
    ):
        assert affected.select([path], files, kinds, tmp_path) == expected


def test_each_file_that_is_listed_for_a_user_without_root_has_quick_tests() -> None:
    files = affected.files_without_root()
    for file in parts.WITHOUT_ROOT:
        assert (ROOT / file).exists()
        assert file in files
