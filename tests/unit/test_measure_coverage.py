"""`make coverage`."""

import sys
from pathlib import Path

from tests.measure_coverage import measure

_MODULE = '''"""A daemon."""
from __future__ import annotations
import os
def serve(healthy):
    if healthy:
        return
    os.kill(os.getpid(), 9)
def unused():
    return
'''


def test_a_killed_process_counts_and_runs_add_up(tmp_path: Path) -> None:
    (tmp_path / "prism_x").mkdir()
    (tmp_path / "prism_x/daemon.py").write_text(_MODULE)
    missed = tmp_path / "build/coverage/missed.txt"
    program = "from prism_x.daemon import serve; serve({})"

    assert measure(tmp_path, [sys.executable, "-c", program.format(False)]) == -9
    assert missed.read_text() == "prism_x/daemon.py:6\nprism_x/daemon.py:9 unused()\n"

    assert measure(tmp_path, [sys.executable, "-c", program.format(True)]) == 0
    assert missed.read_text() == "prism_x/daemon.py:9 unused()\n"
    assert not list(tmp_path.rglob("*.pyc"))
