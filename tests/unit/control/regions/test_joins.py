"""Joins that run at the same time."""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from prism.region.v1 import region_pb2 as pb

from prism_contract.errors import UnauthenticatedError, WrongStateError
from prism_contract.rpc.channels import ChannelPool
from prism_control.api.regions import service
from prism_control.calls.context import ApiContext
from prism_control.regions.directory import OwnRegion, encode_regions
from prism_control.state.commands import Command
from prism_control.state.regions import REGION_KEY, PutRegions, RegionRow
from prism_control.state.results import Result
from prism_daemon_base import tokens
from tests.rigs.leader import CALL, Leader

WEST = RegionRow("west", "cl-w", ("127.0.0.1:1",), b"west", 5)


def servicer_of(api: ApiContext) -> service.RegionServicer:
    own = OwnRegion(api.machine, lambda: "cl-e")
    exchange = Mock(addresses=lambda: ["127.0.0.1:2"])
    return service.RegionServicer(api, own, lambda: "cl-e", lambda: exchange, ChannelPool())


async def test_two_first_joins_leave_a_secret_that_matches_its_digest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def submit(command: Command, _size: int) -> Result:
        await asyncio.sleep(0)
        return leader.run_one(command)

    # Commands of one log entry are answered within a millisecond.
    monkeypatch.setattr(service, "time", Mock(time_ns=lambda: 10**15))
    leader = Leader()
    servicer = servicer_of(replace(leader.api, submit=submit))
    request = pb.ExchangeRegionRequest(name="east", regions=encode_regions([WEST]))
    await asyncio.gather(*(servicer.ExchangeRegion(request, CALL) for _ in range(2)))
    secret = leader.machine.secret(REGION_KEY)
    own = leader.machine.region("east")
    assert secret is not None
    assert own is not None
    assert tokens.digest(leader.api.cipher.decrypt(REGION_KEY, secret.value)) == own.digest


@pytest.mark.parametrize("others", [(), (WEST,)])
async def test_a_refused_first_join_does_not_undo_another_join(
    monkeypatch: pytest.MonkeyPatch, others: tuple[RegionRow, ...]
) -> None:
    async def refuse(*_: Any) -> None:
        leader.run(PutRegions(others))
        raise UnauthenticatedError("no token")

    monkeypatch.setattr(service, "exchange", refuse)
    leader = Leader()
    request = pb.JoinRegionRequest(name="asia", here="east", api_addresses=["127.0.0.1:3"])
    with pytest.raises(WrongStateError, match="has not joined"):
        await servicer_of(leader.api).JoinRegion(request, CALL)
    names = {row.name for row in leader.machine.regions()}
    assert names == ({"east", "west"} if others else set())
