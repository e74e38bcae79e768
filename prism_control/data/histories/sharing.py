"""Tells a node from which replicas of a log it can read the files of a step (docs/adr/0200)."""

import asyncio
import contextlib
import secrets
from collections.abc import Mapping, Sequence
from typing import Final

from prism.agent.v1 import steps_pb2
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import PrismError
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext
from prism_control.data.copies.sources import describe_snapshot
from prism_control.data.histories.readers import (
    READ_TIMEOUT_S,
    can_read,
    is_writer_away,
    log_of,
    readers_of,
    step_out_of_reach,
    steps_of,
    unreachable,
)
from prism_control.encoding.logs import log_proto, peer_proto
from prism_control.state.histories import stream_until
from prism_control.state.logs import LogRow
from prism_control.state.nodes import NodeRow, object_store_of
from prism_control.state.objects import Kind, SavedRow

#: After one node has found the step, the others have this time to accept their tickets.
_GRACE_S: Final = 0.05


async def locate_step(api: ApiContext, row: SavedRow, node: NodeRow) -> image_pb2.FindImageResponse:
    """Answer FindImage for the snapshot of a step. Raises like `with_replicas`."""
    machine = api.machine()
    files = steps_pb2.StepFiles(stream=row.stream, name=row.name)
    for base in machine.catalogue.bases_of(row):
        if base.kind is not Kind.STEP:
            files.base = base.reference
        elif not files.earlier:
            files.earlier = base.reference
    if (image := machine.catalogue.rows.get(row.parent)) is not None:
        files.images.add(digest=image.id, reference=image.reference)
    found = describe_snapshot(row)
    files.spec = snapshot_pb2.Snapshot.FromString(found.config).spec.SerializeToString()
    log = log_of(machine, stream_until(row))
    found.step = (await with_replicas(api, log, files, node)).SerializeToString()
    return found


async def with_replicas(
    api: ApiContext,
    log: LogRow,
    files: steps_pb2.StepFiles,
    node: NodeRow,
    *,
    is_sent: bool = False,
) -> steps_pb2.StepFiles:
    """Add to `files` all replicas that a node can read, the best first, and return it.

    With `is_sent`, the caller knows that the writer has sent the step to its replicas. The writer
    itself forgets that for a moment with each new order, and a drain brings several.

    Raises:
        PrismError: There is no such step, it has no files, or no replica with it can be reached.
    """
    has_store = bool(log.store) and object_store_of(node) == log.store
    readers = readers_of(api.machine(), log)
    peers = [it for it in readers if it.id != node.id and (it.id in log.holders or not has_store)]
    tickets = {it.id: secrets.token_hex(16) for it in peers}
    asked = [*peers, node] if can_read(node, log) else peers
    found = await _share(api, log, files, asked, tickets)
    replicas = []
    for each in sorted(asked, key=lambda it: (it.id not in found, it.id != node.id)):
        replicas.append(log_proto(log, each.id))
        if each.id != node.id:
            replicas[-1].ticket = tickets[each.id]
            replicas[-1].node.CopyFrom(peer_proto(each))
    if has_store and node.id in log.holders:
        replicas.append(log_proto(log, ""))
    files.log.CopyFrom(replicas[0])
    files.other_logs.extend(replicas[1:])
    # Entries decide which files a step has. Another holder could make some up.
    if (trusted := found.get(node.id, found.get(log.writer))) is not None:
        files.entries = trusted.entries
    if found.keys() == {log.writer} and node.id != log.writer:
        is_sent |= log.is_complete or found[log.writer].is_sent
        files.loads_all = not (is_sent and any(it != log.writer for it in log.in_sync.holders))
    if log.is_damaged or any(it.may_lack_data for it in found.values()):
        files.loads_all = True  # a restore must fail before it discards the sandbox's files
    return files


async def _share(
    api: ApiContext,
    log: LogRow,
    files: steps_pb2.StepFiles,
    nodes: Sequence[NodeRow],
    tickets: Mapping[str, str],
) -> dict[str, steps_pb2.ShareStepResponse]:
    """Return the answers of the nodes that have a step. After the first, none causes a wait."""
    found: dict[str, steps_pb2.ShareStepResponse] = {}
    errors: dict[str, PrismError] = {}

    async def ask(node: NodeRow) -> None:
        request = steps_pb2.ShareStepRequest(step=files, ticket=tickets.get(node.id, ""))
        request.step.log.CopyFrom(log_proto(log, node.id))
        try:
            call = steps_of(api, node).ShareStep(request, **call_options(READ_TIMEOUT_S))
            found[node.id] = await call_agent(call, node.name)
        except PrismError as error:
            errors[node.id] = error
        if found and grace.when() is None:
            grace.reschedule(asyncio.get_running_loop().time() + _GRACE_S)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as grace, asyncio.TaskGroup() as group:
            for each in nodes:
                group.create_task(ask(each))
    if found:
        return found
    error = errors.get(log.writer) or next(iter(errors.values()), unreachable(api.machine(), log))
    if error.reason == "SNAPSHOT_NOT_FOUND" and is_writer_away(api.machine(), log):
        raise step_out_of_reach(files.name, "the node that has written it does not answer")
    raise error
