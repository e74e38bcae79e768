"""All scenarios, in the order in which they run."""

from __future__ import annotations

from typing import Final

from tests.chaos import clocks, control_plane, data, nodes, regions
from tests.chaos.scenario import Scenario

SCENARIOS: Final[tuple[Scenario, ...]] = (
    *control_plane.SCENARIOS,
    *clocks.SCENARIOS,
    *nodes.SCENARIOS,
    *data.SCENARIOS,
    *regions.SCENARIOS,
)
