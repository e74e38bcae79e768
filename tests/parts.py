"""Divides the tests between `make test` and `make test-full`, as `parts.toml` says."""

import re
import tomllib
from pathlib import Path
from typing import Final

DURATIONS: Final = Path(__file__).with_name("durations.toml")
_TABLES: Final = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
FULL, FEATURES = (
    [f"tests/{entry}" for entries in _TABLES[table].values() for entry in entries]
    for table in ("full", "features")
)

WITHOUT_ROOT: Final = [
    f"tests/{entry}" for entries in _TABLES["without_root"].values() for entry in entries
]


def pattern_of(*entries: str) -> re.Pattern[str]:
    """Return a pattern that matches the ids of the tests that some entries name."""
    return re.compile("|".join(re.escape(each).replace(r"\*", ".*") for each in entries))


_FULL = pattern_of(*FULL)
_FEATURES = pattern_of(*FEATURES)


def is_quick(test_id: str) -> bool:
    """Return whether `make test` runs a test. `make test-full` runs all others."""
    return bool(_FEATURES.match(test_id)) or not _FULL.match(test_id)


def has_quick(file: str) -> bool:
    """Return whether `make test` may run a test of a file, such as `tests/cli/test_cp.py`."""
    return is_quick(file) or any(each.startswith(f"{file}::") for each in FEATURES)


def durations(part: str) -> dict[str, float]:
    """Return the seconds that the tests of each file have taken in `quick` or `full`."""
    return tomllib.loads(DURATIONS.read_text(encoding="utf-8"))[part]
