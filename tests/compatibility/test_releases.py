"""The trees of earlier commits run their own code."""

from pathlib import Path

import pytest

from tests.compatibility import releases
from tests.rigs.programs import ROOT, run_program


def test_an_old_tree_finds_its_own_code_and_not_that_of_today(tmp_path: Path) -> None:
    old = releases.built(releases.RELEASED)
    code = "import sys, prism_client; print(prism_client.__file__, *sys.path, sep='\\n')"
    python = run_program(old.program("python"), "-c", code, env=old.environment(), cwd=tmp_path)
    module, *paths = python.stdout.splitlines()
    assert Path(module).is_relative_to(old.root)
    assert not {str(ROOT), str(ROOT / "proto")} & set(paths)
    version = run_program(old.program("prismctl"), "--version", env=old.environment())
    assert "0.1.0" in version.stdout


def test_a_missing_commit_says_how_to_get_it() -> None:
    with pytest.raises(LookupError, match="git fetch --unshallow"):
        releases.source("0" * 9)
