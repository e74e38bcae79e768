"""The failure contract in the documentation is the one that `make chaos` checks."""

import re
from pathlib import Path

from tests.chaos.scenarios import SCENARIOS

PAGE = Path(__file__).parents[2] / "docs" / "failure-contract.md"


def test_page_has_each_scenario_with_its_bound() -> None:
    rows = re.findall(r"^\| (`[\w`, -]+`):.* \| ([\d.]+) s \|$", PAGE.read_text("utf-8"), re.M)
    found = [(name, bound) for names, bound in rows for name in re.findall(r"[\w-]+", names)]
    assert sorted(found) == sorted((each.name, f"{each.bound_s:g}") for each in SCENARIOS)
