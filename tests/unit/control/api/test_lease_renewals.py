"""Nothing that an agent and the leader exchange delays the renewal of a lease (docs/adr/0252)."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.agent.v1 import agent_pb2

from prism_agent.cluster.registration import NodeData
from prism_agent.cluster.session import Session
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_contract.errors import InvalidArgumentError, PrismError, WrongStateError
from prism_control.scheduler.liveness import LivenessConfig
from prism_control.state.commands import LoseNode
from tests.rigs.waiting import until
from tests.unit.control.api.served_gateway import served
from tests.unit.control.sessions import NODE_ID, READY, Agent, Control, register


class Node:
    """The real session of an agent that has no sandboxes."""

    def __init__(self, address: str, data: DataDirectory) -> None:
        self.sandboxes = MagicMock(started=AsyncMock(), reports=list, reconciler=Mock(term=0))
        self.reports = ReportQueue()
        self.objects: dict[str, bool] = {}
        load = agent_pb2.Heartbeat
        others = (MagicMock() for _ in range(4))
        self.session = Session([address], data, self.sandboxes, self.reports, load, *others)


@asynccontextmanager
async def keeps_lease(control: Control, directory: Path, lease_s: int) -> AsyncIterator[Node]:
    """Check that the lease of a node does not expire in the block, or for two leases after it."""
    control.liveness.config = LivenessConfig(heartbeat_ms_min=100, lease_ms_min=lease_s * 1000)
    async with served(control) as address, asyncio.TaskGroup() as group:
        with closing(DataDirectory(directory)) as data:
            node = Node(address, data)
            task = group.create_task(
                node.session.run(register(), lambda: NodeData((), dict(node.objects)))
            )
            await until(lambda: node.sandboxes.assign.called)
            yield node
            await asyncio.sleep(2 * lease_s)  # the lease would expire in this time
            task.cancel()
    assert not node.sandboxes.lease_expired.called


async def test_many_changes_of_the_inventory_delay_neither_the_lease_nor_reports(
    control: Control, tmp_path: Path, slack: int
) -> None:
    async with keeps_lease(control, tmp_path, slack) as node:
        for _ in range(1500):
            node.session.report_images()
            await asyncio.sleep(0.001)  # the rate of changes
        node.reports.put(agent_pb2.SandboxReport(sandbox_id="sb-1", state=READY))
    assert node.sandboxes.acknowledge.called


async def test_an_inventory_beyond_the_rate_limit_does_not_delay_the_lease(
    control: Control, tmp_path: Path, slack: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with keeps_lease(control, tmp_path, slack) as node:
        monkeypatch.setattr("prism_control.dispatch.session._BYTE_S", 0.001)
        node.objects = {f"@0123456789ab-{number}-0": False for number in range(4000)}
        node.session.report_images()


async def test_slow_commits_do_not_delay_the_lease(
    control: Control, tmp_path: Path, slack: int
) -> None:
    async with keeps_lease(control, tmp_path, slack) as node:
        control.hang = True
        for number in range(20_000):
            node.reports.put(agent_pb2.SandboxReport(sandbox_id=f"sb-{number}", state=READY))


async def test_a_token_opens_one_stream_of_limited_rate_and_size(control: Control) -> None:
    token = (await Agent(control, register()).get("welcome")).lease_token
    write = AsyncMock()
    begin_s = time.monotonic()

    async def requests(*tokens: str) -> AsyncIterator[agent_pb2.RenewLeaseRequest]:
        for each in tokens:
            yield agent_pb2.RenewLeaseRequest(lease_token=each)

    with pytest.raises(WrongStateError):
        await control.dispatcher.renew_lease(requests("guessed"), write, Mock())
    with pytest.raises(InvalidArgumentError):
        await control.dispatcher.renew_lease(requests(*[token] * 10, "x" * 400_000), write, Mock())
    with pytest.raises(WrongStateError):
        await control.dispatcher.renew_lease(requests(token), write, Mock())
    assert write.call_count == 10
    assert time.monotonic() - begin_s > 9 / 50


@pytest.mark.parametrize("cause", ["LOST", "stopping", "has ended", "stuck"])
async def test_renewals_end_with_the_session(
    control: Control, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = Agent(control, register())
    write = AsyncMock()
    request = agent_pb2.RenewLeaseRequest(lease_token=(await agent.get("welcome")).lease_token)

    async def requests() -> AsyncIterator[agent_pb2.RenewLeaseRequest]:
        yield request
        if cause == "LOST":
            control.run(LoseNode(NODE_ID, "i1", 0))
        elif cause == "stopping":
            control.dispatcher.close()
        elif cause == "stuck":
            monkeypatch.setattr("prism_control.dispatch.leases._STUCK_S", 0)
        else:
            agent.send(None)
            await agent.task
        yield request

    with pytest.raises(PrismError, match=cause):
        await control.dispatcher.renew_lease(requests(), write, Mock())
    assert write.call_count == 1
    await asyncio.gather(agent.task, return_exceptions=True)
