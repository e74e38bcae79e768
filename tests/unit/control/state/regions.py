"""Regions for tests."""

from prism_control.state.projects import Quota
from prism_control.state.regions import RegionAccess, RegionRow, SharedProject
from prism_control.state.tokens import TokenRow

WEST = RegionRow("west", "cl-w", ("w1:8008",), b"west's secret", 5)
TOKEN = TokenRow("tk-1", "ann", 2, "search", b"ann's secret", project_id="pj-1")
SEARCH = SharedProject("search", Quota(sandboxes=3), 2, id="pj-1")
ACCESS = RegionAccess("cl-w", (TOKEN,), (SEARCH,), 7)
