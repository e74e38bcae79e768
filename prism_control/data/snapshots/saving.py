"""Lets a node save the disk of a sandbox, for a snapshot or for forks."""

from typing import Final

from msgspec.structs import replace
from prism.snapshot.v1 import snapshot_pb2 as pb

from prism_contract.errors import WrongStateError
from prism_contract.image_names import SNAPSHOT, add_owner
from prism_contract.limits import STEP_MAX
from prism_contract.names import generate_id
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext
from prism_control.data import records
from prism_control.data.snapshots.messages import snapshots_of
from prism_control.encoding.rows import assignment_proto, sanitize_agent_text
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow
from prism_control.state.objects import FinishSave
from prism_daemon_base.objects import known_as, object_reference

#: Limit for a node's reason why a snapshot has no memory.
_WHY_LENGTH_MAX: Final = 200


async def save_disk(
    api: ApiContext,
    lease: str,
    sandbox: SandboxRow,
    request: pb.CreateSnapshotRequest,
    timeout_s: float | None,
    snapshot_id: str = "",
) -> tuple[pb.Snapshot, FinishSave]:
    """Let a node write a snapshot. Return it with owners, and the command that adds it.

    Args:
        api: The leader.
        lease: The lease, which was taken for the sandbox.
        sandbox: The sandbox.
        request: The request, with a name that has no owner.
        timeout_s: Timeout for the call to the node; None means no limit.
        snapshot_id: The id that clients see; empty means a new one.
    """
    machine = api.machine()
    node = machine.find_node(sandbox.node_id)
    owner = machine.image_owner(sandbox.project)
    name = add_owner(owner, SNAPSHOT + request.name)
    catalogue = machine.catalogue
    agent_request = pb.CreateSnapshotRequest()
    agent_request.CopyFrom(request)
    agent_request.sandbox = sandbox.id
    agent_request.ClearField("labels")
    agent_request.name = object_reference(owner, lease, is_snapshot=True).removeprefix(SNAPSHOT)
    call = snapshots_of(api, node).CreateSnapshot(agent_request, **call_options(timeout_s))
    with known_as(name):
        snapshot = await call_agent(call, node.name)
    if snapshot.name != agent_request.name:
        raise WrongAnswerError(f"node {node.name} has stored the snapshot under another name")
    snapshot.why_no_memory = sanitize_agent_text(snapshot.why_no_memory, _WHY_LENGTH_MAX)
    if request.require_memory and not snapshot.memory_format:
        why = snapshot.why_no_memory or "it must run, with the runtime gvisor or vm"
        raise WrongStateError(
            f"the programs of sandbox {sandbox.name} cannot be saved: {why}. Leave out with_memory "
            "to save only files"
        )

    # The node is not trusted, so the leader overwrites the id, the kind and the origin.
    snapshot.id = snapshot_id or generate_id("snap")
    snapshot.kind = request.kind
    _set_origin(machine, sandbox, snapshot)
    snapshot.labels.update(request.labels)
    _apply_updates(sandbox, snapshot)
    if not request.ttl.ToNanoseconds():
        snapshot.ClearField("expire_time")
    previous = sandbox.spec.image_object if sandbox.spec.image.startswith(SNAPSHOT) else ""
    for row in reversed(catalogue.of_owner(owner)):
        if row.sandbox_id == sandbox.id and row.is_durable and row.is_listed:
            previous = row.reference
            snapshot.previous = row.plain_name
            break
    save = records.snapshot_save(api, lease, name, snapshot, node)
    row = replace(
        save.rows[0], request_id=request.request_id, sandbox_id=sandbox.id, previous=previous
    )
    snapshot.name = name.removeprefix(SNAPSHOT)
    snapshot.spec.image = name
    return snapshot, replace(save, rows=(row,))


def _apply_updates(sandbox: SandboxRow, snapshot: pb.Snapshot) -> None:
    """Set the parts of the spec that can change, because the node may have older ones.

    New labels alone cause no assignment. The node of a sandbox without processes gets new limits
    and other settings only at the next start.
    """
    current = assignment_proto(sandbox, with_spec=True).spec
    snapshot.spec.labels.clear()
    snapshot.spec.labels.update(current.labels)
    if sandbox.spec.egress is not None:
        snapshot.spec.network.CopyFrom(current.network)
    snapshot.spec.on_idle = current.on_idle
    for field in ("idle_timeout", "start_command"):
        snapshot.spec.ClearField(field)
        if current.HasField(field):
            getattr(snapshot.spec, field).CopyFrom(getattr(current, field))
    if not snapshot.memory_format:  # a saved machine keeps the size with which it ran
        snapshot.spec.limits.CopyFrom(current.limits)
        snapshot.spec.limits.disk_bytes = max(current.limits.disk_bytes, snapshot.disk_bytes)


def _set_origin(machine: Machine, sandbox: SandboxRow, snapshot: pb.Snapshot) -> None:
    """Overwrite the image, parent and labels of a new snapshot, because the node is not trusted."""
    snapshot.origin = snapshot.parent = snapshot.previous = ""
    snapshot.labels.clear()
    step = min(max(0, snapshot.spec.parent.step), STEP_MAX)
    snapshot.spec.ClearField("parent")
    if sandbox.spec.history_ms:
        snapshot.spec.parent.sandbox_id = sandbox.id
        snapshot.spec.parent.step = step
    if sandbox.spec.image.startswith(SNAPSHOT):
        image = machine.catalogue.rows.get(machine.catalogue.image_of(sandbox.pin))
        snapshot.image = snapshot.image if image is None else image.name
    else:
        snapshot.image = sandbox.spec.image
    source = sandbox.spec.image if sandbox.recovery is None else sandbox.recovery.image
    if source.startswith(SNAPSHOT):
        snapshot.parent = source.removeprefix(SNAPSHOT)
