"""Finds steps in the logs, and makes snapshots of them."""

import contextlib
import time
from collections.abc import Callable
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace
from prism.agent.v1 import steps_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.causes import BASE_UNAVAILABLE
from prism_contract.errors import (
    AlreadyExistsError,
    NotFoundError,
    PrismError,
    StepPendingError,
    WrongStateError,
)
from prism_contract.image_names import (
    SNAPSHOT,
    add_owner,
    is_step_of,
    parse_step_name,
    split_owner,
    step_name,
)
from prism_contract.limits import SNAPSHOT_LAYERS_MAX, UNCOPIED_STEPS_MAX
from prism_contract.names import HOST_IMAGE
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext, commit
from prism_control.calls.waiter import SandboxWaiter
from prism_control.data import records
from prism_control.data.histories.episodes import find_history, image_name
from prism_control.data.histories.protection import has_second_copy
from prism_control.data.histories.readers import (
    ask_readers,
    is_writer_away,
    log_of,
    step_out_of_reach,
    steps_of,
    summarize_latest,
    summarize_stored,
)
from prism_control.data.histories.sharing import with_replicas
from prism_control.encoding.logs import log_proto
from prism_control.encoding.rows import assignment_proto, timestamp
from prism_control.state.histories import HistoryRow, Stream
from prism_control.state.history_handlers import HISTORY_LOST
from prism_control.state.logs import LogRow, PulledImage
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, is_recovering_from_history, new_sandbox
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import Kind, RemoveNames, SavedRow
from prism_daemon_base.objects import known_as, no_step, object_reference

#: `CopyTable.pulling`.
Pulling: TypeAlias = Callable[[str, str], contextlib.AbstractContextManager[None]]
#: How long the snapshot of a step keeps its name after its last use. It can be created again.
_STEP_SNAPSHOT_TTL_MS: Final = 600_000
#: Timeout for saving a step. The node may first have to get the snapshot below it.
_SAVE_TIMEOUT_S: Final = 600.0
#: The fields of a step's snapshot that its node provides. The leader sets all others.
_DATA_FIELDS: Final = (
    "content_digest", "data_bytes", "needs_disk", "hole_bytes", "file_bytes", "image_digest",
    "image_content_digest", "image_bytes",
)  # fmt: skip


class Step(NamedTuple):
    """Where a step is, if it exists."""

    history: HistoryRow
    stream: Stream
    log: LogRow
    number: int
    #: The snapshot of `Stream.earlier_step`. Only `make_snapshot` sets it.
    earlier: str = ""

    @property
    def name(self) -> str:
        """The name of its snapshot, with snapshot:// and the owner."""
        return add_owner(self.history.owner, SNAPSHOT + step_name(self.history.id, self.number))

    @property
    def pulled(self) -> list[PulledImage]:
        """The image of a registry that its stream has used, if any."""
        return [it for it in self.log.images if it.digest == self.stream.pulled]

    def below(self, machine: Machine) -> list["Step"]:
        """Return the earlier steps whose data its log does not repeat, the latest first."""
        steps = self.history.steps_below(self.stream)
        return [Step(self.history, it, log_of(machine, it), number) for it, number in steps]

    def needs(self, machine: Machine) -> list[SavedRow]:
        """Return the objects that a node may have to fetch to read the step's files."""
        pins = self.history.base, self.earlier, *self.history.pins, *(it.pin for it in self.pulled)
        return [*filter(None, map(machine.catalogue.rows.get, pins))]

    def for_node(self, machine: Machine, node: NodeRow) -> steps_pb2.StepFiles:
        """Return what a node needs to read the step's files."""
        spec = _spec_of(self.history)
        spec = sandbox_pb2.SandboxSpec(
            mounts=spec.mounts, volumes=spec.volumes, tmpfs=spec.tmpfs, read_only=spec.read_only
        )
        files = steps_pb2.StepFiles(
            log=log_proto(self.log, node.id),
            stream=self.stream.id,
            name=self.name,
            base=self.history.base,
            earlier=self.earlier,
            spec=spec.SerializeToString(),
        )
        for row in self.needs(machine):
            if not row.is_snapshot:
                files.images.add(digest=row.id, reference=row.reference)
        for pulled in machine.histories.pulled_images(self.history):
            kept = machine.catalogue.rows.get(pulled.pin)
            is_needed = kept is not None and not has_second_copy(machine, kept)
            files.images.add(digest=pulled.digest, reference=pulled.name, is_needed=is_needed)
        return files


def _spec_of(history: HistoryRow) -> sandbox_pb2.SandboxSpec:
    return assignment_proto(new_sandbox(history.id, history.name, history.spec, 0, 0)).spec


async def find_diff_base(api: ApiContext, sandbox: SandboxRow) -> str:
    """Return the name of the step with which a diff compares a sandbox by default.

    The name is empty if the disk of the sandbox has begun with these files. A recovery and a
    restore to one of its own steps replace that disk, but the diff still starts at the same step.

    Raises:
        PrismError: A log cannot be read.
    """
    history = api.machine().histories.rows.get(sandbox.id)
    if history is None or not is_step_of(sandbox.spec.image, sandbox.id):
        return ""
    for stream in reversed(history.streams) if sandbox.restored_epoch else ():
        if number := (await summarize_stored(api, stream)).origin_step:
            return step_name(sandbox.id, number)
    return step_name(sandbox.id, 0)


async def find_step(api: ApiContext, name: str, *, must_exist: bool = False) -> Step | None:
    """Return where a step is; None if a name does not have that form.

    Args:
        api: This control node, whose state must be up to date.
        name: The name of a snapshot, with snapshot:// and its owner.
        must_exist: Ask a node even if only one stream can have the step.

    Raises:
        PrismError: There is no such step, it is not stored yet, or its log cannot be read. While a
            silent writer or a recovery may still provide the step, the error is temporary.
    """
    owner, plain = split_owner(name)
    if (parsed := parse_step_name(plain.removeprefix(SNAPSHOT))) is None:
        return None
    sandbox_id, number = parsed
    if sandbox_id in api.machine().histories.of_owner(owner):
        await SandboxWaiter(api).wait_if_deleting(sandbox_id)
        # A create returns before the node records step 0. Later starts can need that step.
        row = api.machine().sandbox_by_id(sandbox_id)
        if row and not number and row.epoch == 1:
            await SandboxWaiter(api).wait_started([sandbox_id], float("inf"))
    found = await find_history(api, owner, sandbox_id)
    if found is None or (history := found.row).id != sandbox_id:
        raise no_step(sandbox_id, number, "it has no history, or that was removed or has expired")
    note = ""
    doubt = None
    row = api.machine().sandbox_by_id(sandbox_id)
    if row is not None and is_recovering_from_history(row):
        doubt = f"sandbox {row.name} is on its way to another node"
    for stream in (it for it in history.streams if it.may_have(number)):
        is_away = is_writer_away(api.machine(), log_of(api.machine(), stream))
        is_unclear = doubt or is_away or stream is not history.streams[-1]
        if must_exist or (stream.last_step is None and is_unclear):
            summary, outdated = await summarize_latest(api, stream)
            # The numbers that a recovery has skipped stand for the first step after them.
            first_step = summary.first_step - UNCOPIED_STEPS_MAX
            if not (summary.steps and first_step <= number <= summary.last_step):
                note = note or summary.problem
                doubt = doubt or outdated
                continue
        return Step(history, stream, log_of(api.machine(), stream), number)
    raise step_out_of_reach(name, doubt) if doubt else no_step(sandbox_id, number, note)


def describe_step(machine: Machine, step: Step) -> snapshot_pb2.Snapshot:
    """Describe the snapshot of a step without its data. Names include the owner."""
    history = step.history
    snapshot = snapshot_pb2.Snapshot(
        id=step_name(history.id, step.number),
        name=step.name.removeprefix(SNAPSHOT),
        kind=snapshot_pb2.SNAPSHOT_KIND_STEP,
        image=image_name(machine, history),
        disk_bytes=history.spec.disk_bytes,
        sandbox_id=history.id,
        sandbox_name=history.name,
        create_time=timestamp(history.create_ms),
        spec=_spec_of(history),
    )
    snapshot.spec.image = step.name
    snapshot.spec.parent.sandbox_id = history.id
    snapshot.spec.parent.step = step.number
    return snapshot


async def save_step(api: ApiContext, name: str, pulling: Pulling, target: NodeRow | None) -> None:
    """If `name` is a step, call `make_snapshot`; else do nothing. Raises a PrismError."""
    if (step := await find_step(api, name)) is not None:
        await make_snapshot(api, step, pulling, target)


async def make_snapshot(
    api: ApiContext,
    step: Step,
    pulling: Pulling,
    target: NodeRow | None,
    *,
    is_recovery: bool = False,
) -> SavedRow:
    """Return the snapshot of a step, which each node can get. Its name lasts some minutes.

    Args:
        api: The leader.
        step: The step.
        pulling: Lets the node fetch what it lacks.
        target: The node that will need the files. It describes them for the catalogue.
        is_recovery: Only `target` and the writer are then trusted with that description.

    Raises:
        StepPendingError: A node is still storing or loading data. The next call goes on.
        PrismError: There is no such step, it has no files, or no node can read them.
    """
    machine = api.machine()
    # The writer also has an image that no other node can get yet.
    nodes = {it.id: it for it in (target, machine.node(step.log.writer)) if it is not None}
    if (known := machine.catalogue.named(step.name)) is not None:
        if not is_recovery or known.node_id in nodes:
            # Otherwise it could expire again and again while a later step is loading its data.
            api.memory.renewed_steps[known.reference] = _expire_ms()
            return known
        with contextlib.suppress(NotFoundError):
            await commit(api, RemoveNames((known.reference,)), 128)
    if earlier := step.below(machine):
        below = await make_snapshot(api, earlier[0], pulling, target, is_recovery=is_recovery)
        step = step._replace(earlier=below.reference)

    async def save(node: NodeRow) -> None:
        files = step.for_node(machine, node)
        # A recovery has waited for the copies of its step.
        files = await with_replicas(api, step.log, files, node, is_sent=is_recovery)
        await _save(api, step, files, node, pulling, is_recovery=is_recovery)

    ready = [it for it in nodes.values() if it.state is NodeState.READY]
    try:
        await ask_readers(machine, step.log, save, ready if ready or is_recovery else None)
    except PrismError as error:
        raise_if_base_is_lost(api.machine(), step, error)
        raise
    if (saved := api.machine().catalogue.named(step.name)) is None:
        raise no_step(step.history.id, step.number)
    if is_recovery and saved.node_id not in nodes:
        raise StepPendingError("another node has described the step meanwhile")
    return saved


def raise_if_base_is_lost(machine: Machine, step: Step, error: PrismError) -> None:
    """Raise a permanent error if a node lacks the step's base snapshot, and no replica is left."""
    catalogue = machine.catalogue
    if BASE_UNAVAILABLE not in error.metadata:
        return
    base = catalogue.rows.get(step.history.base)
    if base is None or base.origin or catalogue.store_of(base):
        return
    # A LOST node can return, and a full inventory can omit a replica.
    has_unlisted = any(catalogue.unlisted(node.id) for node in machine.nodes())
    if not (has_unlisted or records.expected_holders(machine, base)):
        raise WrongStateError(
            f"snapshot {base.plain_name}: no node has a complete copy of it any more, and the "
            f"steps of sandbox {step.history.name} need it",
            reason=HISTORY_LOST,
        ) from None


def _expire_ms() -> int:
    return time.time_ns() // 1_000_000 + _STEP_SNAPSHOT_TTL_MS


async def _save(
    api: ApiContext,
    step: Step,
    files: steps_pb2.StepFiles,
    node: NodeRow,
    pulling: Pulling,
    *,
    is_recovery: bool,
) -> None:
    machine = api.machine()
    history = step.history
    async with records.leased(api) as lease:
        name = object_reference(history.owner, lease, is_snapshot=True).removeprefix(SNAPSHOT)
        request = steps_pb2.SaveStepRequest(step=files, name=name)
        with contextlib.ExitStack() as stack, known_as(step.name):
            for row in (needs := step.needs(machine)):
                stack.enter_context(pulling(node.id, row.reference))
            call = steps_of(api, node).SaveStep(request, **call_options(_SAVE_TIMEOUT_S))
            saved = await call_agent(call, node.name)
        if (
            saved.name != name
            or len(saved.layers) > SNAPSHOT_LAYERS_MAX
            or saved.ByteSize() > 2**14
        ):
            raise WrongAnswerError(f"node {node.name} has described the step wrongly")
        snapshot = describe_step(machine, step)
        for field in _DATA_FIELDS:
            setattr(snapshot, field, getattr(saved, field))
        snapshot.layers.extend(saved.layers)
        snapshot.programs.extend(saved.programs)
        snapshot.host_directories.extend(saved.host_directories)
        snapshot.expire_time.FromMilliseconds(_expire_ms())
        content = saved.image_digest, saved.image_content_digest
        image = next((it for it in needs if not it.is_snapshot and it.content == content), None)
        snapshot.image = image.name if image else snapshot.image if content[0] else HOST_IMAGE
        command = records.snapshot_save(api, lease, step.name, snapshot, node)
        row = replace(
            command.rows[0],
            kind=Kind.STEP,
            sandbox_id=history.id,
            stream=step.stream.id,
            log_id=step.stream.log_id,
            base=step.earlier or history.base,
            parent=image.reference if image else "",
            save_ms=saved.create_time.ToMilliseconds(),
            mounted=tuple(it.pin for it in history.spec.image_mounts if it.pin),
        )
        command = replace(command, rows=(row,), base=None if image else command.base)
        # A concurrent call may have created the snapshot already.
        with contextlib.suppress(AlreadyExistsError):
            await commit(api, replace(command, is_recovery=is_recovery), row.row_bytes)
