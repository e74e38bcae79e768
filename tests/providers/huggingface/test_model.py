"""The example with a model of Hugging Face prints what its docstring says."""

import ast
import subprocess
import sys
from pathlib import Path

EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "model.py"


def test_example_prints_what_it_says() -> None:
    docstring = ast.get_docstring(ast.parse(EXAMPLE.read_text())) or ""
    promised = docstring.partition("Prints:\n")[2].strip()
    result = subprocess.run([sys.executable, EXAMPLE], capture_output=True, text=True, check=False)
    assert result.stdout.strip() == promised
    assert result.stderr == ""
