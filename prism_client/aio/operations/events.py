"""Follows the changes of sandboxes without a gap."""

import asyncio
from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.batches import Batches
from prism_client.aio.connection import Connection
from prism_client.aio.models import SandboxEvent, SandboxInfo
from prism_client.aio.watching import list_sandboxes, watch

#: Time between two lists of a cluster in which nothing has happened yet, not even a node's join.
_EMPTY_CLUSTER_POLL_S: Final = 0.5


async def follow(
    connection: Connection,
    *,
    labels: Mapping[str, str] | None = None,
    sandbox: str = "",
    all_projects: bool = False,
    revision: int = 0,
) -> Batches[SandboxEvent]:
    """Yield each change after a revision. Without a revision, begin with the existing sandboxes.

    Fails like `watch`. The arguments are the fields of a WatchSandboxesRequest.
    """

    def event(record: pb.Sandbox, revision: int, *, is_initial: bool) -> SandboxEvent:
        matches = all(record.spec.labels.get(key) == it for key, it in (labels or {}).items())
        info = SandboxInfo.from_proto(record)
        return SandboxEvent(info, record.project, revision, is_initial, matches)

    listed: dict[str, int] = {}
    if not revision:
        wanted = pb.ListSandboxesRequest(
            label_selector=labels, name_part=sandbox, all_projects=all_projects
        )
        records, revision = await _list_with_revision(connection, wanted)
        records = [it for it in records if sandbox in ("", it.id, it.name)]
        listed = {record.id: record.revision for record in records}
        # A program that resumes in the middle of the list needs the list again.
        yield (event(it, revision if it is records[-1] else 0, is_initial=True) for it in records)
    request = pb.WatchSandboxesRequest(
        revision=revision,
        label_selector=labels,
        sandbox=sandbox,
        all_projects=all_projects,
        with_unmatched=True,
    )
    async with aclosing(watch(connection, request, needs_leader=True)) as changes:
        async for record in changes:
            # A later page of the list can be newer than the revision of the first page.
            if record.revision > listed.get(record.id, 0):
                listed.pop(record.id, None)
                yield iter((event(record, record.revision, is_initial=False),))


async def _list_with_revision(
    connection: Connection, request: pb.ListSandboxesRequest
) -> tuple[list[pb.Sandbox], int]:
    """List sandboxes at a revision above 0. For a watch, 0 means "now", which would leave a gap."""
    while True:
        records, revision = await list_sandboxes(connection, request)
        if revision:
            return records, revision
        await asyncio.sleep(_EMPTY_CLUSTER_POLL_S)
