"""Which projects can be deleted."""

from unittest.mock import AsyncMock, patch

import pytest
from prism.project.v1 import project_pb2 as pb

from prism_contract.errors import WrongStateError
from prism_control.api.projects.service import ProjectServicer
from prism_control.state.projects import NO_QUOTA, CreateProject
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import register


async def test_a_snapshot_that_is_completed_while_a_delete_waits_is_kept() -> None:
    leader = Leader()
    leader.run(register(), CreateProject("r", "p", NO_QUOTA, 1, project_id="pj-1"))
    service = ProjectServicer(leader.api, lambda _: False)
    wait = AsyncMock(side_effect=lambda *_: leader.save("snapshot://p.1/ready", "n1"))
    with (
        patch("prism_control.api.projects.service.wait_for_pending_deletes", wait),
        pytest.raises(WrongStateError, match="has snapshots: remove ready"),
    ):
        await service.DeleteProject(pb.DeleteProjectRequest(name="p"), CALL)
