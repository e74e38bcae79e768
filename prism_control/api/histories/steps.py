"""Finds the objects with the steps of a sandbox, and makes snapshots of steps."""

import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace
from prism.agent.v1 import steps_pb2, steps_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import AlreadyExistsError, NotFoundError, PrismError, WrongStateError
from prism_contract.image_names import SNAPSHOT, parse_step_name, split_owner, step_name
from prism_control.api import records
from prism_control.api.agent_answers import WrongAnswerError
from prism_control.api.agent_calls import Answer, call_agent, call_options, ready_nodes
from prism_control.api.context import ApiContext, commit, wait_for_writes
from prism_control.api.copies.sources import not_found
from prism_control.state.histories import parts
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, is_placed
from prism_control.state.nodes import PULLS_IMAGES_LABEL, NodeRow, NodeState
from prism_control.state.objects import Kind, SavedRow
from prism_daemon_base.objects import known_as, object_reference

#: How long a read waits for the latest steps of a sandbox. A large step takes longer to save.
FLUSH_S: Final = 10.0
#: The snapshot of a step keeps its name for this time. It is created again when it is needed.
_STEP_SNAPSHOT_TTL_MS: Final = 600_000
#: Timeout for saving a step. The node may first have to get the history from the object store.
_SAVE_TIMEOUT_S: Final = 600.0
#: Number of attempts, because a version can be replaced after it was chosen and before the node is
#: called.
_ATTEMPTS: Final = 3


def steps_of(api: ApiContext, node: NodeRow) -> "steps_pb2_grpc.StepServiceAsyncStub":
    """Return the service for the histories of one node."""
    return steps_pb2_grpc.StepServiceStub(api.channel_to(node))


async def flush(
    api: ApiContext, sandbox: SandboxRow, timeout_s: float, *, tells_recovery: bool = False
) -> steps_pb2.FlushHistoryResponse:
    """Wait until this member's catalogue has the steps that a sandbox has made so far.

    Raises:
        PrismError: Its node or the leader has failed.
    """
    node = api.machine().find_node(sandbox.node_id)
    request = steps_pb2.FlushHistoryRequest(sandbox_id=sandbox.id, tells_recovery=tells_recovery)
    call = steps_of(api, node).FlushHistory(request, **call_options(timeout_s))
    response = await call_agent(call, node.name)
    await wait_for_writes(api.read_barrier, timeout_s)
    return response


async def try_flush(api: ApiContext, sandbox_id: str, owner: str) -> str:
    """Call `flush` if the sandbox is on a node.

    Return the reason why steps may be missing, or an empty string if none are missing.
    """
    machine = api.machine()
    row = machine.sandbox_by_id(sandbox_id)
    if row is None or not (row.spec.history_ms and is_placed(row)):
        return ""
    if machine.image_owner(row.project) != owner:
        return ""
    if (state := machine.find_node(row.node_id).state) is not NodeState.READY:
        return f"node {row.node_name} is {state.name}"
    try:
        return (await flush(api, row, FLUSH_S)).problem[:500]
    except PrismError as error:
        return "" if error.reason == NotFoundError.reason else error.message


def readable_parts(machine: Machine, owner: str, sandbox_id: str) -> list[SavedRow]:
    """Return the latest version of each part of a history, if possible one that can be read now."""
    catalogue, ready = machine.catalogue, {node.id for node in ready_nodes(machine)}

    def can_read(row: SavedRow) -> bool:
        return bool(catalogue.store_of(row)) or not ready.isdisjoint(_holder_ids(machine, row))

    own = (each for each in remaining_parts(machine, sandbox_id) if each[-1].owner == owner)
    return [next(filter(can_read, reversed(each)), each[-1]) for each in own]


def remaining_parts(machine: Machine, sandbox_id: str) -> list[list[SavedRow]]:
    """Return the versions of a history by parts. Only the last part keeps lost versions."""
    all_parts = parts(machine.catalogue.versions(sandbox_id))
    earlier = ([*filter(machine.replica_count, each)] for each in all_parts[:-1])
    return [*filter(None, earlier), *all_parts[-1:]]


def start_before_recovery(machine: Machine, sandbox: SandboxRow) -> str:
    """Return the name of the step with a sandbox's initial files.

    The name is empty if the sandbox's node still has these files.

    After a recovery, the node would mistake the step of the recovery for the start of the sandbox.

    Raises:
        WrongStateError: That step is not known.
    """
    start_object, recovery = machine.catalogue.rows.get(sandbox.spec.image_object), sandbox.recovery
    if recovery is None or start_object is None or start_object.kind is not Kind.HISTORY:
        return ""
    first = min((it[0].steps.first for it in remaining_parts(machine, sandbox.id)), default=0)
    # If the first recovery went back to step 0, the next start had the same initial files.
    if sandbox.restored_revision or (first and (*recovery.earlier_steps, recovery.step)[0]):
        raise WrongStateError(
            f"sandbox {sandbox.name} has gone back to a step, and its initial files are not "
            "known: compare with a snapshot, or with a step of its history",
            reason="START_UNKNOWN",
        )
    return step_name(sandbox.id, first)


def _holder_ids(machine: Machine, row: SavedRow) -> list[str]:
    # The node that created a new version reports it only after a moment.
    is_new = row.reference in machine.catalogue.awaited
    return [row.node_id] if is_new else machine.catalogue.holders(row)


async def find_step(api: ApiContext, name: str) -> tuple[SavedRow, int] | None:
    """Return the object and the number of a step; None if a name does not have that form.

    Args:
        api: This control node, whose state must be up to date.
        name: The name of a snapshot, with snapshot:// and its owner.

    Raises:
        NotFoundError: There is no such step.
    """
    owner, plain = split_owner(name)
    if (step := parse_step_name(plain.removeprefix(SNAPSHOT))) is None:
        return None
    sandbox_id, number = step
    note = ""
    if number >= api.machine().catalogue.next_step(sandbox_id):
        note = await try_flush(api, sandbox_id, owner)
    for row in readable_parts(api.machine(), owner, sandbox_id):
        if row.steps.first <= number <= row.steps.last:
            return row, number
    error = not_found(name)
    error.message = f"sandbox {sandbox_id} has no step {number}: see `prismctl history`"
    error.message += note and f"; {note}"
    raise error


async def ask_holder(
    api: ApiContext,
    find: Callable[[], SavedRow],
    ask: Callable[[SavedRow, NodeRow], Awaitable[Answer]],
    *,
    saves: bool = False,
) -> Answer:
    """Call a node that has a version or can fetch it, and return the response.

    Args:
        api: This control node.
        find: Returns the version. It is called again if the version is replaced meanwhile.
        ask: Calls the node.
        saves: The call creates an object, which a drained node must not do.

    Raises:
        PrismError: No node can be reached, or the call has failed.
    """
    attempts_left = _ATTEMPTS
    while True:
        row, machine = find(), api.machine()
        try:
            return await ask(row, choose_reader(machine, row, saves=saves))
        except PrismError as error:
            attempts_left -= 1
            if error.reason not in records.NOT_THERE or not attempts_left:
                raise
        await wait_for_writes(api.read_barrier, FLUSH_S)


def choose_reader(machine: Machine, row: SavedRow, *, saves: bool = False) -> NodeRow:
    """Return a node that has a version, or else one that can get it."""
    holder_ids, nodes = _holder_ids(machine, row), ready_nodes(machine)
    candidates = [node for node in nodes if node.id in holder_ids]
    is_drained = saves and candidates and all(node.drain_ms for node in candidates)
    if is_drained or (not candidates and machine.catalogue.store_of(row)):
        candidates += (node for node in nodes if (PULLS_IMAGES_LABEL, "") in node.labels)
    if not candidates:
        why = records.why_unreachable(machine, row)
        text = f"the history of sandbox {row.steps.sandbox_name}: {why}"
        raise NotFoundError(text, reason="HISTORY_UNREACHABLE")
    return min(candidates, key=lambda node: (bool(node.drain_ms), node.id != row.node_id))


def describe_step(row: SavedRow, name: str) -> snapshot_pb2.Snapshot:
    """Describe the snapshot of a step from the row of its history. `name` includes the owner."""
    snapshot = snapshot_pb2.Snapshot.FromString(row.details)
    for field in ("layers", "history", "data_bytes"):
        snapshot.ClearField(field)
    snapshot.name, snapshot.spec.image = name.removeprefix(SNAPSHOT), name
    snapshot.id, snapshot.kind = snapshot.name.rpartition("/")[2], snapshot_pb2.SNAPSHOT_KIND_STEP
    return snapshot


async def save_step(
    api: ApiContext,
    name: str,
    pulling: Callable[[str, str], contextlib.AbstractContextManager[None]],
) -> None:
    """If `name` is a step, create a snapshot of it that lasts some minutes; else do nothing.

    Args:
        api: The leader.
        name: As for `find_step`.
        pulling: `CopyTable.pulling`.

    Raises:
        PrismError: There is no such step, it has no files, or its node has failed.
    """
    if api.machine().catalogue.named(name) or (found := await find_step(api, name)) is None:
        return
    first, number = found

    def find() -> SavedRow:
        rows = readable_parts(api.machine(), first.owner, first.sandbox_id)
        return next((row for row in rows if row.steps.first == first.steps.first), first)

    async def save(row: SavedRow, node: NodeRow) -> None:
        async with records.leased(api) as lease:
            request = steps_pb2.SaveStepRequest(
                history=row.reference.removeprefix(SNAPSHOT), step=number,
                name=object_reference(row.owner, lease, is_snapshot=True).removeprefix(SNAPSHOT),
            )  # fmt: skip
            with pulling(node.id, row.reference), known_as(name):
                call = steps_of(api, node).SaveStep(request, **call_options(_SAVE_TIMEOUT_S))
                saved = await call_agent(call, node.name)
            if saved.name != request.name:
                raise WrongAnswerError(f"node {node.name} has stored the step under another name")
            snapshot = describe_step(row, name)
            snapshot.layers.extend(saved.layers)
            snapshot.content_digest, snapshot.data_bytes = saved.content_digest, saved.data_bytes
            snapshot.needs_disk, snapshot.hole_bytes = saved.needs_disk, saved.hole_bytes
            snapshot.expire_time.FromMilliseconds(
                time.time_ns() // 1_000_000 + _STEP_SNAPSHOT_TTL_MS
            )
            command = records.snapshot_save(api, lease, name, snapshot, node)
            step = replace(command.rows[0], kind=Kind.STEP, parent=row.parent, mounted=row.mounted)
            # A concurrent call may have created the snapshot already.
            with contextlib.suppress(AlreadyExistsError):
                await commit(api, replace(command, rows=(step,), base=None), step.row_bytes)

    await ask_holder(api, find, save, saves=True)
