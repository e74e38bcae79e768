"""Only the runtimes know what a sandbox is made of (docs/adr/0141).

`pyproject.toml` has the rule for imports of processes, namespaces and cgroups.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from prism_agent.runtime.registry import RUNTIMES

ROOT = Path(__file__).parents[4]
RUNTIME = ROOT / "prism_agent" / "runtime"
#: Tools with which runtimes build sandboxes. They get pids as arguments.
TOOLS = ("prism_agent/linux/", "prism_agent/network/", "prism_agent/guest/supervisor/")


def lines_outside() -> Iterator[tuple[str, str]]:
    """Yield each statement of the daemons outside of the runtimes, without comments."""
    for package in ("prism_agent", "prism_control"):
        for path in (ROOT / package).rglob("*.py"):
            if RUNTIME not in path.parents:
                for line in ast.unparse(ast.parse(path.read_text())).splitlines():
                    yield str(path.relative_to(ROOT)), line.strip()


def test_nothing_outside_knows_what_a_sandbox_is_made_of() -> None:
    names = "|".join(each.name for each in RUNTIMES)
    everywhere = re.compile(
        rf"['\"]({names})['\"]|\.runtime_state"
        r"|prism_agent\.runtime(\.| import )(?!(base|guest|registry)\b)"
    )
    of_a_process = re.compile(r"/proc/\{")
    assert not [
        (path, line)
        for path, line in lines_outside()
        if everywhere.search(line)
        or (of_a_process.search(line) and not path.startswith((*TOOLS, "prism_control/")))
    ]
