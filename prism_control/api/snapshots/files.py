"""SnapshotFileService: forwards each call to a node that has the files, or can fetch them."""

import contextlib
import copy
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from prism.snapshot.v1 import files_pb2, files_pb2_grpc, snapshot_pb2

from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.image_names import SNAPSHOT, add_owner
from prism_contract.names import validate_name
from prism_contract.reasons import origin_of
from prism_control.calls import validation
from prism_control.calls.agent_calls import call_leader, only, open_call, pass_on, ready_nodes
from prism_control.calls.context import (
    ApiContext,
    image_owner,
    latest_machine,
    read_project,
)
from prism_control.calls.forward import Context
from prism_control.calls.gate import HAS_DISK, Gate
from prism_control.data.copies.sources import not_found, unreachable
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories import readers
from prism_control.data.histories.steps import (
    Step,
    find_diff_base,
    find_step,
    make_snapshot,
    raise_if_base_is_lost,
)
from prism_control.scheduler.views import NodeView
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import NodeRow, offers
from prism_control.state.objects import SavedRow
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.objects import STEP_SEPARATOR

_SERVICE: Final = files_pb2.DESCRIPTOR.services_by_name["SnapshotFileService"]
#: The fields of requests with the name of a snapshot.
_SNAPSHOT_FIELDS: Final = ("snapshot", "since")


def _agent_method(name: str) -> Any:
    """Return the implementation of a method. The responses of the agent stay encoded."""
    path = f"/{_SERVICE.full_name}/{name}"

    async def stream(self: "SnapshotFileServicer", request: Any, context: Context) -> Any:
        async with contextlib.aclosing(self.serve(path, request, context)) as responses:
            async for response in responses:
                yield response

    async def answer(self: "SnapshotFileServicer", request: Any, context: Context) -> bytes:
        return await only(self.serve(path, request, context))

    return stream if _SERVICE.methods_by_name[name].server_streaming else answer


class SnapshotFileServicer(files_pb2_grpc.SnapshotFileServiceServicer):
    """Implements SnapshotFileService on a control node."""

    ListChanges = _agent_method("ListChanges")
    ReadChanges = _agent_method("ReadChanges")
    ReadSnapshotFile = _agent_method("ReadSnapshotFile")
    ListSnapshotFiles = _agent_method("ListSnapshotFiles")
    StatSnapshotFile = _agent_method("StatSnapshotFile")
    ReadSnapshotArchive = _agent_method("ReadSnapshotArchive")

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies

    async def serve(self, path: str, request: Any, context: Context) -> AsyncGenerator[bytes, None]:
        """Yield the responses to a call of any method."""
        names = _check(request)
        await read_project(self._api, context)
        if "snapshot" in names:
            responses = self._serve(path, request, context, None)
        else:
            gate = Gate(self._api, context, HAS_DISK)
            row = await gate.enter(request.sandbox)
            responses = gate.stream(row, partial(self._serve, path, request, context))
        async with contextlib.aclosing(responses):
            async for response in responses:
                yield response

    async def _serve(
        self, path: str, given: Any, context: Context, own: SandboxRow | None
    ) -> AsyncGenerator[bytes, None]:
        machine = self._api.machine()
        request = copy.copy(given)
        names = _check(request)
        if not names and own is not None:
            request.since = await find_diff_base(self._api, own)
            names = _check(request)
        agent_request = type(request)()
        agent_request.CopyFrom(request)
        found = {field: await self._find(name) for field, name in names.items()}
        steps = {field: it for field, it in found.items() if isinstance(it, Step)}
        if own is not None:
            node = machine.find_node(own.node_id)
            agent_request.sandbox = own.id
        elif steps:
            node = _reader_of(machine, next(iter(steps.values())))
        else:
            node = _choose(machine, _needs(machine, found.values()))
        # A step that the node cannot read comes to it as a snapshot.
        remote = {field: it for field, it in steps.items() if not _has_step(machine, node, it)}
        # A node asks the leader for the data that it lacks, so the leader must know that the node
        # may read it.
        rows = _needs(machine, found.values())
        lacks_data = remote or any(node.id not in machine.catalogue.holders(row) for row in rows)
        if lacks_data and (leader := await self._api.forwarder.leader_channel(context)):
            responses = call_leader(leader, path, request, context)
        else:
            for field, step in remote.items():
                found[field] = await make_snapshot(self._api, step, self._copies.pulling, node)
            for field, each in found.items():
                setattr(agent_request, field, _reference_for(machine, node, each))
            rows = _needs(machine, found.values())
            responses = self._ask(node, path, agent_request, rows, context)
        has_answered = False
        try:
            async with contextlib.aclosing(responses):
                async for response in responses:
                    has_answered = True
                    yield response
        except PrismError as error:
            if has_answered or not steps or origin_of(error.reason) == "sandbox":
                raise
            machine = await latest_machine(self._api, context)
            for step in steps.values():
                raise_if_base_is_lost(machine, step, error)
            if not any(readers.has_moved(machine, it.log, it.stream) for it in steps.values()):
                raise
            async with contextlib.aclosing(self._serve(path, given, context, own)) as repeated:
                async for response in repeated:
                    yield response

    async def _find(self, name: str) -> SavedRow | Step:
        """Return a snapshot or a step of the project."""
        owned_name = add_owner(image_owner(self._api.machine()), SNAPSHOT + name)
        return await find_step(self._api, owned_name) or _find(self._api.machine(), name)

    async def _ask(
        self, node: NodeRow, path: str, request: Any, rows: Sequence[SavedRow], context: Context
    ) -> AsyncGenerator[bytes, None]:
        with contextlib.ExitStack() as stack:
            stack.enter_context(_with_names(rows))
            for row in rows:
                stack.enter_context(self._copies.pulling(node.id, row.reference))
            call = open_call(self._api.channel_to(node), path, request, context)
            async with contextlib.aclosing(pass_on(call, node.name)) as responses:
                async for response in responses:
                    yield response


def _check(request: Any) -> dict[str, str]:
    """Return the names of the snapshots in a request, by their fields."""
    names = {field: name for field in _SNAPSHOT_FIELDS if (name := getattr(request, field, ""))}
    if getattr(request, "sandbox", ""):
        if "snapshot" in names:
            raise InvalidArgumentError("snapshot: must be empty with sandbox", field="snapshot")
        validation.check_reference(request.sandbox, "sandbox")
    elif "snapshot" not in names:
        other = ", or a sandbox" if hasattr(request, "sandbox") else ""
        raise InvalidArgumentError(f"snapshot: name a snapshot{other}", field="snapshot")
    for field, name in names.items():
        validate_name(name, field)
    return names


def _find(machine: Machine, name: str) -> SavedRow:
    """Return a snapshot of the current project."""
    owned_name = add_owner(image_owner(machine), SNAPSHOT + name)
    if (row := machine.catalogue.named(owned_name)) is None:
        raise not_found(owned_name)
    return row


def _needs(machine: Machine, found: Iterable[SavedRow | Step]) -> list[SavedRow]:
    return [row for it in found for row in (it.needs(machine) if isinstance(it, Step) else [it])]


def _reference_for(machine: Machine, node: NodeRow, found: SavedRow | Step) -> str:
    if isinstance(found, SavedRow):
        return found.reference
    return found.name + STEP_SEPARATOR + found.for_node(machine, node).SerializeToString().hex()


def _reader_of(machine: Machine, step: Step) -> NodeRow:
    if not (nodes := readers.readers_of(machine, step.log)):
        error = readers.unreachable(machine, step.log)
        error.message = f"the history of sandbox {step.history.name}: {error.message}"
        raise error
    return nodes[0]


def _has_step(machine: Machine, node: NodeRow, step: Step) -> bool:
    if step.stream.earlier_step is not None:  # some of its data is in another log
        return False
    is_everywhere = step.log.is_complete and readers.can_read(node, step.log)
    return is_everywhere or node.id == _reader_of(machine, step).id


def _choose(machine: Machine, rows: Sequence[SavedRow]) -> NodeRow:
    """Return the node that must fetch the least data to read these snapshots."""
    holders = [set(machine.catalogue.holders(row)) for row in rows]

    snapshots = (row.details for row in rows if row.is_snapshot)
    needs_machine = any(snapshot_pb2.Snapshot.FromString(it).is_machine for it in snapshots)

    def rank(node: NodeRow) -> tuple[bool, int, bool]:
        is_unable = needs_machine and not offers(node, Capability.PRIVILEGED)
        # The node of the first replica probably has its files in memory.
        lacking = (row for row, ids in zip(rows, holders, strict=True) if node.id not in ids)
        return is_unable, sum(1 + it.size_bytes for it in lacking), node.id != rows[0].node_id

    def can_get(node: NodeRow) -> bool:
        view = NodeView(node, machine.allocated(node.id), "")
        pairs = zip(rows, holders, strict=True)
        # A node reports a new snapshot only after a moment.
        return all(
            node.id in ids or node.id == row.node_id or view.can_fetch_image(row.reference)
            for row, ids in pairs
        )

    if (node := min(filter(can_get, ready_nodes(machine)), key=rank, default=None)) is None:
        raise unreachable(machine, rows[0])
    return node


@contextlib.contextmanager
def _with_names(rows: Sequence[SavedRow]) -> Iterator[None]:
    """In an error that the block raises, replace the ids of snapshots with their names."""
    try:
        yield
    except PrismError as error:
        for row in rows:
            error.message = error.message.replace(row.reference.rpartition("/")[2], row.plain_name)
        error.args = (error.message,)
        raise
