"""Finds and saves the versions of recordings. Each version is an image.

So replicas, drains, quotas and exports need no code for recordings. A node saves its new answers as
one more layer, and one node at a time does that. An older version goes only when a later one is as
durable. If the latest is lost with its node, the one before it counts again.

Without a leader, two nodes can get different answers to one request. The one that is saved first
stays.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace
from prism.agent.v1 import downloads_pb2 as pb
from prism.agent.v1 import downloads_pb2_grpc

from prism_contract.downloads import Downloads, Mode, parse_version, version_name
from prism_contract.errors import NotFoundError
from prism_contract.image_names import add_owner, without_owner
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import (
    ApiContext,
)
from prism_control.data import records
from prism_control.data.quota import StoredQuota
from prism_control.state.machine import Machine
from prism_control.state.model import STOPPING_STATES, SandboxRow, SandboxState
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import FinishSave, Kind, SavedRow
from prism_daemon_base.objects import known_as, object_reference

_ENDING: Final = STOPPING_STATES | {SandboxState.DELETING}
#: Timeout for sandboxes that are ending. Their nodes may be unreachable.
_SETTLE_TIMEOUT_S: Final = 20.0
#: Time for a node to store a version. It may have to get the earlier one first.
_EXTEND_TIMEOUT_S: Final = 600.0


def users_of(machine: Machine, downloads: Downloads) -> list[SandboxRow]:
    """Return the sandboxes that record or replay a recording. This looks at all sandboxes."""
    names = (f"{mode}:{downloads.recording}" for mode in (Mode.RECORD, Mode.REPLAY))
    texts = {add_owner(downloads.owner, name) for name in names}
    rows = (row for row in machine.sandboxes() if row.spec.downloads in texts)
    return [row for row in rows if row.state is not SandboxState.DELETED]


async def settle(api: ApiContext, downloads: Downloads) -> Machine:
    """Wait for the sandboxes of a recording that are ending now, and return the latest state.

    Their nodes save the recording first, and clients do not wait for the end of a sandbox.
    """
    ending = [row.id for row in users_of(api.machine(), downloads) if row.state in _ENDING]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_SETTLE_TIMEOUT_S):
            for sandbox_id in ending:
                while (row := api.machine().sandbox_by_id(sandbox_id)) and row.state in _ENDING:
                    await api.changed.wait_batched()
    return api.machine()


def by_recording(rows: Iterable[SavedRow]) -> dict[tuple[str, str], list[SavedRow]]:
    """Return the versions among some rows, the oldest first, by the owner and the recording."""
    grouped: dict[tuple[str, str], list[SavedRow]] = {}
    for row in rows:
        if row.kind is Kind.RECORDING and row.is_named:
            grouped.setdefault((row.owner, parse_version(row.name)[0]), []).append(row)
    for versions in grouped.values():
        versions.sort(key=lambda row: (parse_version(row.name)[1], row.name))
    return grouped


def versions_of(machine: Machine, owner: str, name: str) -> list[SavedRow]:
    """Return all versions of a recording, the oldest first."""
    return by_recording(machine.catalogue.of_owner(owner)).get((owner, name), [])


def find_recording(machine: Machine, owner: str, name: str, field: str) -> list[SavedRow]:
    """Return all versions of a recording, or raise a NotFoundError if there are none."""
    if rows := versions_of(machine, owner, name):
        return rows
    raise NotFoundError(
        f"{field}: no recording is called {name!r}: `prismctl recording ls` shows those that exist",
        field=field,
        reason="RECORDING_NOT_FOUND",
    )


def heads(versions: Sequence[SavedRow]) -> list[SavedRow]:
    """Return the versions that none of the others replaces. Together they are the recording."""
    replaced = {reference for row in versions for reference in row.replaces}
    return [row for row in versions if row.reference not in replaced]


def usable_heads(machine: Machine, versions: list[SavedRow]) -> list[SavedRow]:
    """Return the heads among the versions that were not lost with their nodes."""
    catalogue = machine.catalogue

    def is_available(row: SavedRow) -> bool:
        # A report comes a moment after the commit, and a full inventory can omit the version.
        may_be_unreported = row.reference in catalogue.awaited or catalogue.unlisted(row.node_id)
        is_on_maker = may_be_unreported or row.reference in catalogue.reported(row.node_id)
        nodes = map(machine.node, catalogue.holders(row) or ([row.node_id] if is_on_maker else []))
        is_on_node = any(node is not None and node.state is not NodeState.LOST for node in nodes)
        return is_on_node or bool(catalogue.store_of(row))

    return heads([row for row in versions if is_available(row)])


def to_protos(rows: Iterable[SavedRow]) -> list[pb.RecordingVersion]:
    """Describe versions for agents."""
    return [
        pb.RecordingVersion(reference=it.reference, digest=it.id, content_digest=it.content_digest)
        for it in rows
    ]


async def save_version(
    api: ApiContext, quota: StoredQuota, node: NodeRow, downloads: Downloads, project: str
) -> None:
    """Let a node add its responses to the usable heads, and commit the result if it is new."""
    machine = api.machine()
    versions = versions_of(machine, downloads.owner, downloads.recording)
    bases = usable_heads(machine, versions)
    contained = {reference for it in bases for reference in (it.reference, *it.replaces)}
    replaces = tuple(it.reference for it in versions if it.reference in contained)
    number = parse_version(versions[-1].name)[1] + 1 if versions else 1
    name = add_owner(downloads.owner, version_name(downloads.recording, number))
    replaced = without_owner(versions[-1].name) if versions else ""
    stub: downloads_pb2_grpc.RecorderServiceAsyncStub
    stub = downloads_pb2_grpc.RecorderServiceStub(api.channel_to(node))
    bytes_max = await quota.room_for_image(project, replaced)
    async with records.leased(api) as lease:
        request = pb.ExtendRecordingRequest(
            reference=object_reference(downloads.owner, lease),
            recording=downloads.recording,
            bases=to_protos(bases),
            size_bytes_max=bytes_max,
        )
        call = stub.ExtendRecording(request, **call_options(_EXTEND_TIMEOUT_S))
        with known_as(name):
            stored = await call_agent(call, node.name)
        if stored.HasField("image"):
            row = records.image_row(api, lease, name, stored.image, node)
            row = replace(row, replaces=replaces)
            await quota.record(FinishSave(lease, (row,)))
