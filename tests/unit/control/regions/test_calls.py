"""Which control node of another region gets a call, and when clients should give up."""

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_common.errors import NoLeaderError, PrismError
from prism_common.rpc.status import to_status
from prism_control.api.regions import calls as module
from prism_control.api.regions.calls import RegionCalls
from prism_control.state.regions import RegionRow

WEST = RegionRow("west", "cl-w", ("w1", "w2", "w3"), b"west", 5)
LIST = "/prism.sandbox.v1.SandboxService/ListSandboxes"


class Channels:
    """Channels to control nodes, each of which is "ready", "dead" or "leaderless"."""

    def __init__(self, *states: str) -> None:
        self._states = dict(zip(WEST.api, states, strict=True))

    def get(self, address: str) -> Any:
        state = self._states[address]

        async def answer() -> bytes:
            await asyncio.sleep(0)
            if state == "ready":
                return address.encode()
            details = grpc.aio.Metadata()
            if state == "leaderless":
                status = to_status(NoLeaderError("no leader", retry_after_s=1.0))
                details.add("grpc-status-details-bin", status.SerializeToString())
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, details, details, "no leader")

        def call(*_: object, **__: object) -> asyncio.Task[bytes]:
            return asyncio.get_running_loop().create_task(answer())

        kinds = grpc.ChannelConnectivity
        return SimpleNamespace(
            unary_unary=lambda *_, **__: call,
            get_state=lambda **_: kinds.TRANSIENT_FAILURE if state == "dead" else kinds.READY,
        )


@pytest.fixture(autouse=True)
def no_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PATIENCE_S", 0.0)
    unknown = SimpleNamespace(error=lambda: asyncio.sleep(0))
    monkeypatch.setattr(module, "CallEnd", lambda _: unknown)


async def test_calls_that_fail_together_go_on_to_a_control_node_that_works():
    calls = RegionCalls(Channels("dead", "leaderless", "ready"))

    async def call_three_times() -> list[Any]:
        together = (calls.answer(WEST, LIST, pb.ListSandboxesRequest(), 1) for _ in range(3))
        return await asyncio.gather(*together, return_exceptions=True)

    for reason in ("REGION_UNREACHABLE", "NO_LEADER"):
        errors = await call_three_times()
        assert {(each.reason, bool(each.retry_after_s)) for each in errors} == {(reason, True)}
    assert await call_three_times() == [b"w3"] * 3


async def test_clients_give_up_if_no_control_node_answers():
    calls = RegionCalls(Channels("dead", "dead", "dead"))
    with pytest.raises(PrismError, match="the region west does not answer") as raised:
        await calls.answer(WEST, LIST, pb.ListSandboxesRequest(), 1)
    assert raised.value.retry_after_s is None
