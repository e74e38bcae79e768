"""Paths of files that are installed with this package."""

import os
import sys
from pathlib import Path
from typing import Final

#: The supervisor: PID 1 of each sandbox. It also creates network namespaces for the agent.
SUPERVISOR: Final = Path(__file__).parent / "guest" / "supervisor" / "prism-supervisor"
#: Connects a sandbox to other machines.
RELAY: Final = Path(__file__).parent / "network" / "relay" / "prism-relay"
#: Without these variables, some installations of Python do not find their own libraries.
_PYTHON_VARIABLES: Final = ("LD_LIBRARY_PATH", "PYTHONHOME")


def python_environment() -> dict[str, str]:
    """Return the variables with which `sys.executable` starts and finds the agent's modules."""
    inherited = {name: os.environ[name] for name in _PYTHON_VARIABLES if name in os.environ}
    return {**inherited, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
