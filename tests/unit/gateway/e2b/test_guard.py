"""What the gateway remembers of sandboxes."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import NotFoundError, PrismError
from prism_gateway.e2b.access import Access
from prism_gateway.e2b.guard import SandboxGuard
from prism_gateway.e2b.records import CREATED_BY_E2B

SANDBOX = "sb-0123456789abcdef0123"


class Keys:
    async def valid(self) -> frozenset[str]:
        return frozenset({"key"})


class Project:
    """A connection to a project that has one sandbox, or none."""

    def __init__(self, *sandboxes: str) -> None:
        self.sandboxes = sandboxes

    async def call(
        self, method: Any, request: pb.GetSandboxRequest, _timeout_s: object
    ) -> pb.Sandbox:
        if request.sandbox not in self.sandboxes:
            raise NotFoundError("not found")
        return pb.Sandbox(spec=pb.SandboxSpec(labels=CREATED_BY_E2B))


async def test_a_request_with_the_wrong_project_does_not_close_a_sandbox() -> None:
    guard = SandboxGuard(Access(b"secret", Keys()), Keys())  # type: ignore[arg-type]
    right: Any = Project(SANDBOX)
    wrong: Any = Project()
    assert not (await guard.record(wrong, SANDBOX)).is_e2b
    assert (await guard.record(right, SANDBOX)).is_e2b
    assert not (await guard.record(wrong, SANDBOX)).is_e2b


async def test_a_failed_refresh_keeps_the_record_for_commands(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = Mock(monotonic=lambda: 0)
    monkeypatch.setattr("prism_gateway.e2b.guard.time", clock)
    guard = SandboxGuard(Mock(), Mock())
    project: Any = Project(SANDBOX)
    await guard.record(project, SANDBOX)
    clock.monotonic = lambda: 1
    project.call = AsyncMock(side_effect=PrismError("no leader"))
    with pytest.raises(PrismError):
        await guard.record(project, SANDBOX)
    assert (await guard.record(project, SANDBOX, has_token=True)).is_e2b
