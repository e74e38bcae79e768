"""Each target of `make fuzz` still works, and no stored input repeats a fault."""

import importlib
import subprocess
from pathlib import Path

import pytest

from tests.fuzz.programs import PROGRAMS, compile_target, sanitisers
from tests.fuzz.run import CORPUS, target_names


def _inputs(name: str) -> list[Path]:
    found = sorted((CORPUS / name).iterdir())
    assert found
    return found


@sanitisers
@pytest.mark.parametrize("name", sorted(PROGRAMS))
def test_stored_inputs_cause_no_fault_in_c(tmp_path: Path, name: str) -> None:
    program = compile_target(name, tmp_path, with_fuzzer=False)
    done = subprocess.run(
        [program, *_inputs(name)], capture_output=True, text=True, errors="replace", check=False
    )
    assert done.returncode == 0, done.stderr[-4000:]


@pytest.mark.parametrize("name", sorted({*target_names()} - {*PROGRAMS}))
def test_stored_inputs_cause_no_fault_in_python(name: str) -> None:
    run = importlib.import_module(f"tests.fuzz.targets.{name}").run
    for path in _inputs(name):
        try:
            run(path.read_bytes())
        except Exception as error:
            error.add_note(f"input: {path}")
            raise
