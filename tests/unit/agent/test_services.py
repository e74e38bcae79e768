"""Who may call the services of an agent, and how they handle outages."""

import asyncio
import math
import threading
from unittest.mock import Mock

import pytest
from prism.agent.v1 import steps_pb2

from prism_agent.api.direct import DirectService
from prism_agent.api.node import VolumeService
from prism_agent.api.services import add_services
from prism_agent.api.step_snapshots import StepSnapshots
from prism_agent.data.chunks.fetcher import SourceError
from prism_contract.rpc.tls import PeerRole


def test_each_service_needs_the_certificate_of_a_control_node() -> None:
    server = Mock()
    add_services(server, DirectService(Mock(), Mock(), 0, None), *(Mock() for _ in range(12)))
    roles = {call.args[0].__name__: call.args[2:] for call in server.add.call_args_list}
    assert roles.pop("add_ChunkServiceServicer_to_server") == (PeerRole.CONTROL, PeerRole.AGENT)
    assert roles.pop("add_AnswerServiceServicer_to_server") == (PeerRole.AGENT,)
    assert roles.pop("add_SegmentServiceServicer_to_server") == (PeerRole.AGENT,)
    assert roles.pop("add_DirectServiceServicer_to_server") == ()  # it needs a grant
    assert set(roles.values()) == {(PeerRole.CONTROL,)}


async def test_a_cancelled_list_of_volumes_does_not_wait_for_the_file_server() -> None:
    answer = threading.Event()
    service = VolumeService(Mock(used_bytes=answer.wait))  # type: ignore[abstract]  # one call
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(service.ListVolumes(Mock(), Mock()))
        await asyncio.sleep(0)  # the call begins
        call.cancel()
        done, _ = await asyncio.wait([call], timeout=10)
        answer.set()
    assert done


def test_a_step_has_an_outage_if_one_replica_is_damaged_and_another_is_unreachable() -> None:
    logs = Mock(reader=Mock(side_effect=[OSError("damaged"), ConnectionError("unreachable")]))
    found = Mock(step=steps_pb2.StepFiles(other_logs=[steps_pb2.Log()]).SerializeToString())
    source = StepSnapshots(logs, Mock(), Mock(), lambda _: found).source(Mock())
    with pytest.raises(SourceError):
        next(source.read(Mock(), [0]))
    assert source.outage_s > -math.inf
