"""A session that fails does not end the agent, which tries the next control node."""

import asyncio
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import grpc
import pytest
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_agent.cluster.session import Session
from prism_agent.storage.directory import DataDirectory
from tests.rigs.waiting import until


@pytest.mark.parametrize(
    ("error", "why"),
    [
        (asyncio.InvalidStateError(), "it does not lead"),  # gRPC's error after the end of a call
        (OSError("too many open files"), "too many open files"),
    ],
)
async def test_the_agent_survives_an_error_during_its_registration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, why: str
) -> None:
    call = AsyncMock(cancel=Mock())
    call.write.side_effect = error
    call.code.return_value = grpc.StatusCode.UNAVAILABLE
    call.details.return_value = "it does not lead"
    call.initial_metadata.return_value = grpc.aio.Metadata()
    call.trailing_metadata.return_value = grpc.aio.Metadata()
    monkeypatch.setattr(agent_pb2_grpc, "AgentGatewayStub", lambda _: Mock(Session=lambda: call))
    sandboxes = MagicMock(started=AsyncMock(), reports=list, reconciler=Mock(term=0))
    with closing(DataDirectory(tmp_path)) as data:
        session = Session(["127.0.0.1:9"], data, sandboxes, *(Mock() for _ in range(6)))
        async with asyncio.TaskGroup() as group:
            running = group.create_task(session.run(agent_pb2.Register()))
            await until(lambda: session.last_error == f"127.0.0.1:9: {why}")
            running.cancel()
