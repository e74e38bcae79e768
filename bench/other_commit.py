"""Runs a program of this checkout with the packages of the checkout in PYTHONPATH.

    python -P bench/other_commit.py PROGRAM ARGUMENT…

That checkout may be older than tests/rigs. Then the names of the rigs lead to its own harness. So
the program may use only what that harness has too: `with Cluster(directory, size, *flags)` without
agents, and `AgentProcess`.
"""

import importlib
import importlib.util
import runpy
import sys
from types import ModuleType
from typing import Final

_HARNESS: Final = "tests.integration.harness"
#: The modules of the rigs that programs import, and where their names were before.
_OLD_MODULES: Final = {
    "tests.rigs.agent.process": "tests.integration.agent.process",
    "tests.rigs.control_node": _HARNESS,
    "tests.rigs.fakes.object_store": "tests.object_store",
    "tests.rigs.ports": _HARNESS,
    "tests.rigs.programs": _HARNESS,
    "tests.rigs.waiting": _HARNESS,
}


def _provide_rigs() -> None:
    for name, old in _OLD_MODULES.items():
        if importlib.util.find_spec(old):  # only bench/steps.py needs the object store
            sys.modules[name] = importlib.import_module(old)
    cluster = ModuleType("tests.rigs.cluster")
    vars(cluster)["Cluster"] = sys.modules[_HARNESS].cluster
    sys.modules[cluster.__name__] = cluster


if __name__ == "__main__":
    if importlib.util.find_spec("tests.rigs") is None:
        _provide_rigs()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
