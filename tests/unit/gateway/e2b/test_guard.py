"""What the gateway remembers of sandboxes."""

from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import NotFoundError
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

    async def call(self, method: Any, request: pb.GetSandboxRequest) -> pb.Sandbox:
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
