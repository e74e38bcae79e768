"""The files of stopped sandboxes."""

import errno
from unittest.mock import AsyncMock, Mock

import pytest

from prism_agent.sandboxes.stopped_files import StoppedFiles
from prism_contract.errors import PrismError, WrongStateError


@pytest.mark.parametrize(
    "error", [OSError(errno.EIO, "I/O error"), PrismError("no", reason="REGISTRY_UNREACHABLE")]
)
async def test_a_fault_of_the_cluster_is_not_blamed_on_the_caller(error: Exception) -> None:
    dependencies = Mock(runtimes={"vm": AsyncMock()})
    dependencies.images.load.side_effect = error
    handle = Mock(record=Mock(runtime="vm"))
    handle.spec.image = "python"
    with pytest.raises(WrongStateError) as raised:
        async with StoppedFiles(Mock(), dependencies).started(handle):
            pass
    assert raised.value.origin == "cluster"
