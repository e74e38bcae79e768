"""Paths of files that are installed with this package."""

from pathlib import Path
from typing import Final

#: The supervisor: PID 1 of each sandbox. It also creates network namespaces for the agent.
SUPERVISOR: Final = Path(__file__).parent / "guest" / "supervisor" / "prism-supervisor"
#: Connects a sandbox to other machines.
RELAY: Final = Path(__file__).parent / "network" / "relay" / "prism-relay"
