"""A node that answers late delays the usage of a sandbox, and does not hide it."""

from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations.lifecycle import get_with_usage
from prism_client.errors import UnreachableError

SILENT = pb.Sandbox(state=pb.SANDBOX_STATE_READY, node_name="one")


async def test_usage_waits_for_a_slow_node() -> None:
    measured = pb.Sandbox(state=pb.SANDBOX_STATE_READY, usage={"memory_bytes": 7})
    connection = Mock(timeout_s=60, call=AsyncMock(side_effect=[SILENT, measured]))
    assert await get_with_usage(connection, "sb-1") == measured


async def test_a_silent_node_is_an_error() -> None:
    connection = Mock(timeout_s=0, call=AsyncMock(return_value=SILENT))
    with pytest.raises(UnreachableError, match="node one does not answer"):
        await get_with_usage(connection, "sb-1")


async def test_usage_waits_for_a_recovery() -> None:
    spec = pb.SandboxSpec(on_node_loss=pb.ON_NODE_LOSS_RESTORE)
    moving = pb.Sandbox(state=pb.SANDBOX_STATE_SCHEDULED, spec=spec)
    measured = pb.Sandbox(state=pb.SANDBOX_STATE_READY, usage={"memory_bytes": 7})
    call = AsyncMock(side_effect=[moving, measured])
    connection = Mock(timeout_s=0, sandbox_timeout_s=60, call=call)
    assert await get_with_usage(connection, "sb-1") == measured
