"""Reads what the alerts and the documentation say about metrics."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def gauges_of_limits() -> list[str]:
    """Return the entries in the last column of each table of limits."""
    text = (ROOT / "docs/limits.md").read_text()
    tables = re.findall(r"^\| what \| who is charged .*\n.*\n((?:\|.*\n)+)", text, re.M)
    cells = [row.split("|")[-2].strip() for table in tables for row in table.splitlines()]
    assert len(cells) > 30
    return [entry for cell in cells for entry in cell.split(", ")]
