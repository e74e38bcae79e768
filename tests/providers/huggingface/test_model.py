"""The example with a model of Hugging Face prints what its docstring says."""

import ast
import sys
from pathlib import Path

from tests.rigs.programs import run_program

EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "model.py"


def test_example_prints_what_it_says() -> None:
    docstring = ast.get_docstring(ast.parse(EXAMPLE.read_text())) or ""
    promised = docstring.partition("Prints:\n")[2].strip()
    result = run_program(sys.executable, EXAMPLE)
    assert result.stdout.strip() == promised
    assert result.stderr == ""
