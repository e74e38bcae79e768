"""Programs that `deploy/install.sh` adds. Without them tests fail: nobody would notice a skip."""

import shutil

import pytest


def need(*programs: str) -> None:
    """Fail the test if one of these programs is not in PATH."""
    if missing := [each for each in programs if shutil.which(each) is None]:
        advice = "run `make install-dev`, and have .venv/bin in PATH"
        pytest.fail(f"not found: {', '.join(missing)}; {advice}", pytrace=False)
