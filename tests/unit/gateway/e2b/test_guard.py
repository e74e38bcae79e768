"""What the gateway remembers of sandboxes."""

import asyncio
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_common.errors import NotFoundError
from prism_gateway.e2b.access import Access
from prism_gateway.e2b.guard import Guard
from prism_gateway.e2b.records import CREATED_BY_E2B

SANDBOX = "sb-0123456789abcdef0123"


class Keys:
    async def valid(self) -> frozenset[str]:
        return frozenset({"key"})


class Project:
    """A connection to a project that has one sandbox, or none."""

    def __init__(self, *sandboxes: str) -> None:
        self.sandboxes = sandboxes
        self.calls = 0

    async def call(self, method: Any, request: pb.GetSandboxRequest) -> pb.Sandbox:
        self.calls += 1
        await asyncio.sleep(0)
        if request.sandbox not in self.sandboxes:
            raise NotFoundError("not found")
        return pb.Sandbox(spec=pb.SandboxSpec(labels=CREATED_BY_E2B))


async def test_a_request_with_the_wrong_project_does_not_close_a_sandbox() -> None:
    guard = Guard(Access(b"secret"), Keys())  # type: ignore[arg-type]
    right: Any = Project(SANDBOX)
    wrong: Any = Project()
    assert not (await guard.record(wrong, SANDBOX)).is_e2b
    assert (await guard.record(right, SANDBOX)).is_e2b
    assert not (await guard.record(wrong, SANDBOX)).is_e2b


async def test_requests_at_the_same_time_read_a_record_once() -> None:
    guard = Guard(Access(b"secret"), Keys())  # type: ignore[arg-type]
    project: Any = Project(SANDBOX)
    records = await asyncio.gather(*(guard.record(project, SANDBOX) for _ in range(5)))
    assert all(record.is_e2b for record in records)
    assert project.calls == 1
