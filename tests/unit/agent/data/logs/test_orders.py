"""A node obeys only the latest leader."""

from unittest.mock import Mock

import pytest
from prism.agent.v1.steps_pb2 import LogOrder, UpdateLogsRequest

from prism_agent.api.steps import StepService
from prism_contract.errors import WrongStateError


async def test_an_old_leader_neither_makes_nor_removes_replicas() -> None:
    histories = Mock(unprotected=tuple)
    service = StepService(histories, Mock(), Mock(), Mock(), lambda: 7)
    with pytest.raises(WrongStateError):
        await service.UpdateLogs(UpdateLogsRequest(removals=[LogOrder()], term=6), Mock())
    assert not histories.mock_calls
    answer = await service.UpdateLogs(UpdateLogsRequest(removals=[LogOrder()], term=7), Mock())
    assert answer.removed == [0]
