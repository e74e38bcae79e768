"""Which region serves a call."""

from types import SimpleNamespace
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_common.errors import NotFoundError
from prism_common.rpc.channels import ChannelPool
from prism_control.api.regions.calls import RegionCalls
from prism_control.api.regions.router import RegionRouter
from prism_control.state.regions import PutRegions, RegionRow
from tests.unit.control.state.builders import Driver

GET = "/prism.sandbox.v1.SandboxService/GetSandbox"
CALL: Any = SimpleNamespace(time_remaining=lambda: None)


async def test_a_region_that_has_joined_a_moment_ago_is_found():
    driver = Driver()

    async def read_barrier() -> None:
        driver.run(PutRegions((RegionRow("west", "cl-w", ("w1:8008",), b"west", 5),)))

    router = RegionRouter(
        lambda: driver.machine, read_barrier, lambda: "east", RegionCalls(ChannelPool())
    )
    request, serve = await router.route(GET, pb.GetSandboxRequest(sandbox="west/web"), CALL, None)
    assert request.sandbox == "web"
    assert serve is not None
    with pytest.raises(NotFoundError, match="there is no region 'north'"):
        await router.route(GET, pb.GetSandboxRequest(sandbox="north/web"), CALL, None)
