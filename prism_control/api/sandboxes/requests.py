"""Converts requests that change sandboxes to commands, and results to rows."""

import functools
from typing import Final

from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract import limits, names
from prism_contract.downloads import Mode, parse_downloads
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    NotServedError,
    PrismError,
    WrongStateError,
)
from prism_contract.image_names import SNAPSHOT, add_owner, parse_step_name
from prism_contract.regions import add_tag
from prism_control.api.sandboxes import specs
from prism_control.api.sandboxes.network import parse_added_rules
from prism_control.api.secrets import add_hosts
from prism_control.calls import validation
from prism_control.calls.context import current_project, full_name, image_owner
from prism_control.calls.validation import format_size
from prism_control.calls.waiter import condition_of
from prism_control.data.recordings import find_recording, users_of, versions_of
from prism_control.encoding.rows import MEMORY_FORMAT_LENGTH_MAX, sanitize_agent_text
from prism_control.state import commands
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, is_placed
from prism_control.state.nodes import NODE_LABEL, NodeRow
from prism_control.state.results import Ok, Refused, Result
from prism_control.state.specs import OnNodeLoss, Spec, pairs
from prism_daemon_base.capabilities import Capability, can_resume
from prism_daemon_base.isolation import ISOLATIONS

#: Approximate size of a command without a spec.
COMMAND_BYTES: Final = 128
#: Size of the cache for specs. Successive sandboxes usually share theirs, which saves time later.
_SPECS_MAX: Final = 64
#: Retention of the history of a sandbox that has one only to recover from a node loss.
_RESTORE_HISTORY_MS: Final = 3_600_000
#: The first command version whose control nodes know `on_idle`.
_ON_IDLE_VERSION: Final = 3
#: The same for `Spec.is_hardened`.
_HARDENING_VERSION: Final = 3
_CHANGES_OF_STATE: Final = (
    commands.RestoreSandbox,
    commands.StartSandbox,
    commands.StopSandbox,
    commands.PauseSandbox,
    commands.ResumeSandbox,
)
_WAIT_UNTIL_VALUES: Final = frozenset(sandbox_pb2.WaitUntil.values())


def create_command(
    request: sandbox_pb2.CreateSandboxRequest,
    machine: Machine | None = None,
    region: str = "",
    known: dict[bytes, Spec] | None = None,
) -> tuple[commands.CreateSandbox, int]:
    """Return the command for a create request, and its approximate encoded size in bytes.

    Args:
        request: The request.
        machine: The state of the leader; None means that the command will not be proposed.
        region: Name of this region, which becomes a part of the id; empty if this cluster is not a
            region.
        known: The specs of earlier requests by fingerprint, for the same state and caller.

    Raises:
        InvalidArgumentError: A field is invalid.
    """
    name = request.name
    if name:
        names.validate_name(name, "name")
    if request.wait_until not in _WAIT_UNTIL_VALUES:
        raise InvalidArgumentError(
            f"wait_until: must be COMMITTED, STARTED or READY, not {request.wait_until}",
            field="wait_until",
        )
    spec, fingerprint, size = specs.parse_create(request)
    sandbox_id = new_sandbox_id(region)
    name = name or names.generate_name()
    project = current_project()
    known = {} if known is None else known
    try:
        if fingerprint not in known:
            known[fingerprint] = _complete_spec(spec, request, project, machine)
        spec = known[fingerprint]
    except PrismError:
        # A repeated request gets its first answer, even if its neighbour or node is gone by now.
        first = None if machine is None else machine.answer_to(request.request_id, project)
        if not isinstance(first, Ok):
            raise
        spec = first.sandbox.spec
    command = commands.CreateSandbox(
        request.request_id, fingerprint, sandbox_id, name, spec, project
    )
    return command, size + COMMAND_BYTES


def new_sandbox_id(region: str) -> str:
    """Return an id for a sandbox. `region` is empty if this cluster is not a region."""
    sandbox_id = names.generate_id("sb")
    return add_tag(sandbox_id, region) if region else sandbox_id


def default_runtime(isolation: str, *, is_privileged: bool) -> str:
    """Return the runtime of a sandbox that names none, in a project that requires an isolation."""
    # A privileged sandbox needs the strongest isolation anyway.
    return ISOLATIONS[-1] if is_privileged else isolation


def _complete_spec(
    spec: Spec, request: sandbox_pb2.CreateSandboxRequest, project: str, machine: Machine | None
) -> Spec:
    """Return the spec of a request with its project, its defaults, its snapshot and its node."""
    if request.spec.on_idle and machine is not None and machine.command_version < _ON_IDLE_VERSION:
        raise WrongStateError(
            "spec.on_idle: not all control nodes have reported a release with this option: finish "
            "the upgrade first",
            field="spec.on_idle",
        )
    if spec.is_hardened and machine is not None and machine.command_version < _HARDENING_VERSION:
        raise WrongStateError(
            "spec: not all control nodes have reported a release with options such as read_only, "
            "tmpfs and cap_drop: finish the upgrade first",
            field="spec",
        )
    if project and spec.private is not None:
        private = replace(spec.private, name=full_name(spec.private.name))
        spec = replace(spec, private=private)
    if project and spec.volumes:
        mounts = (replace(mount, name=full_name(mount.name)) for mount in spec.volumes)
        spec = replace(spec, volumes=tuple(mounts))
    if project and spec.secrets:
        uses = (replace(use, name=full_name(use.name)) for use in spec.secrets)
        spec = replace(spec, secrets=tuple(uses))
    if spec.secrets and machine is not None:
        spec = add_hosts(spec, machine.secret)
    if project and machine is not None:
        spec = _own_image(spec, image_owner(machine))
    if machine is not None and (spec.downloads or spec.egress is not None):
        spec = _with_downloads(spec, project, machine)
    if machine is not None:
        spec = _with_protection(spec, request, project, machine)
    if machine is not None and not spec.runtime and (isolation := machine.isolation(project)):
        spec = replace(spec, runtime=default_runtime(isolation, is_privileged=spec.privileged))
    if machine is not None and spec.image.startswith(SNAPSHOT):
        saved = machine.catalogue.named(spec.image)
        snapshot = snapshot_pb2.Snapshot.FromString(saved.details if saved else b"")
        # A step is in the catalogue only after a sandbox has started from it.
        step = parse_step_name(request.spec.image.removeprefix(SNAPSHOT))
        parent = snapshot.spec.parent
        spec = specs.with_parent(spec, *(step or (parent.sandbox_id, parent.step)))
        if not request.spec.without_memory:
            spec = with_memory_of(spec, snapshot, machine)
    if machine is not None and spec.image != names.HOST_IMAGE:
        spec = _with_image_object(spec, machine.catalogue.reference_of(spec.image))
    if request.near:
        validation.check_reference(request.near, "near")
    if machine is not None and (request.near or spec.node_selector):
        spec = _with_node(spec, request.near, project, machine)
    return spec


def _with_protection(
    spec: Spec, request: sandbox_pb2.CreateSandboxRequest, project: str, machine: Machine
) -> Spec:
    """Return a spec with the defaults for the loss of a node, and of `history`."""
    row = machine.project(project)
    of_project = OnNodeLoss.RESTORE if row is not None and row.restores else OnNodeLoss.LOST
    wanted = request.spec.default_on_node_loss
    default = OnNodeLoss(wanted) if wanted else of_project
    if default is not OnNodeLoss.LOST and not request.spec.on_node_loss:
        obstacle = _obstacle_to(default, spec, request, machine)
        if obstacle is None:
            spec = replace(spec, on_node_loss=default)
        elif default is OnNodeLoss.RESTORE:
            spec = replace(spec, unprotected_reason=obstacle)
    history_ms = 0 if row is None else row.history_ms
    if spec.on_node_loss is OnNodeLoss.RESTORE:
        history_ms = history_ms or _RESTORE_HISTORY_MS
    if history_ms and not request.spec.HasField("history"):
        spec = replace(spec, history_ms=history_ms)
    if row is not None and row.repeats and "repeat_with_network" not in request.spec.reset:
        spec = specs.with_repeats(spec)
    return spec


def _obstacle_to(
    default: OnNodeLoss, spec: Spec, request: sandbox_pb2.CreateSandboxRequest, machine: Machine
) -> str | None:
    """Return why a default that moves sandboxes to other nodes cannot apply to this one."""
    if spec.volumes:
        return "it has a volume"
    if request.near or NODE_LABEL in request.spec.node_selector:
        return "it is tied to one node"
    if default is not OnNodeLoss.RESTORE:
        return None
    if request.spec.HasField("history") and not spec.history_ms:
        return "its history is turned off"
    if spec.runtime and _lacks_step_files(spec.runtime, machine):
        return "its runtime cannot save the files of steps"
    return None


def _lacks_step_files(runtime: str, machine: Machine) -> bool:
    """Return whether nodes offer a runtime, but none of them can save the files of its steps."""
    is_offered = False
    for node in machine.nodes():
        for each in node.runtimes:
            if each.name == runtime and each.ready:
                if Capability.STEP_FILES in each.capabilities:
                    return False
                is_offered = True
    return is_offered


def with_memory_of(spec: Spec, snapshot: snapshot_pb2.Snapshot, machine: Machine) -> Spec:
    """Return a spec that requires a node which can resume the memory in the snapshot, if any.

    Raises:
        InvalidArgumentError: The spec's runtime cannot resume saved memory, so no new node would
            help.
    """
    memory_format = sanitize_agent_text(snapshot.memory_format, MEMORY_FORMAT_LENGTH_MAX)
    if not memory_format:
        return spec
    runtimes = (each for node in machine.nodes() for each in node.runtimes)
    capable = {each.name for each in runtimes if can_resume(each.memory_format, memory_format)}
    needed = snapshot.spec.runtime or min(capable, default="")
    if needed and spec.runtime not in ("", needed, *capable):
        raise InvalidArgumentError(
            f"spec.runtime: the snapshot has saved programs, and cannot start in {spec.runtime}: "
            f"use the runtime {names.shorten(needed)}"
            + ("" if snapshot.is_machine else ", or without_memory"),
            field="spec.runtime",
        )
    # Any runtime could open the files, and the default of a node would then boot them.
    runtime = spec.runtime or ("" if snapshot.is_machine else min(capable, default=""))
    return replace(spec, memory_format=memory_format, runtime=runtime)


def _with_downloads(spec: Spec, project: str, machine: Machine) -> Spec:
    """Return a spec whose downloads have their owner, and the default of the project.

    Raises:
        InvalidArgumentError: The sandbox has a model, and its project replays by default.
        NotFoundError: The recording to replay does not exist.
    """
    row = machine.project(project)
    text = spec.downloads or ("" if row is None else row.downloads)
    if not text:
        return spec
    owner = image_owner(machine)
    downloads = parse_downloads(text)._replace(owner=owner)
    if spec.model and downloads.mode is Mode.REPLAY:
        raise InvalidArgumentError(
            "spec.model: the project replays a recording by default, and such a sandbox has no "
            "network: set the option downloads, for example to direct",
            field="spec.model",
        )
    name = downloads.recording
    is_missing = downloads.mode is Mode.REPLAY and not versions_of(machine, owner, name)
    # A sandbox that records may not have saved anything yet.
    if is_missing and not users_of(machine, downloads):
        find_recording(machine, owner, name, "spec.downloads")
    return replace(spec, downloads=add_owner(owner, text))


def _with_node(spec: Spec, near: str, project: str, machine: Machine) -> Spec:
    """Return a spec that selects a node by its id, if the request asks for a specific node."""
    selector = dict(spec.node_selector)
    node_id = selector.get(NODE_LABEL)
    if node_id is not None:
        if (node := machine.node(node_id)) is not None:
            node_id = node.id
        # Accept the id of a removed node: the scheduler explains what was on that node.
        elif not node_id.startswith("nd-"):
            raise NotFoundError(
                f"no node is called {node_id!r}", field="node", metadata={"resource": "node"}
            )
    if near:
        other = _find_neighbour(near, project, machine)
        if node_id not in (None, other.node_id):
            raise InvalidArgumentError(
                f"near: sandbox {other.name} is on node {other.node_name}, but the request asks "
                f"for node {selector[NODE_LABEL]}: leave out one of the two options",
                field="near",
            )
        node_id = other.node_id
    if node_id is None:
        return spec
    # With volumes, their kind decides what happens if the node is lost.
    if spec.reschedules and not spec.volumes:
        raise InvalidArgumentError(
            "spec.on_node_loss: the options node and near select a single node, so the sandbox "
            "cannot be started on another one: leave out one of the two options",
            field="spec.on_node_loss",
        )
    return replace(spec, node_selector=pairs({**selector, NODE_LABEL: node_id}))


def _find_neighbour(reference: str, project: str, machine: Machine) -> SandboxRow:
    other = machine.sandbox(reference, project)
    if other is None:
        raise NotFoundError(
            f"near: no sandbox is called {reference!r}",
            field="near",
            metadata={"resource": "sandbox"},
        )
    if not is_placed(other):
        raise WrongStateError(
            f"near: sandbox {other.name} is {other.state.public.name}, and has no node",
            metadata={"sandbox": other.name, "state": other.state.public.name},
        )
    return other


@functools.lru_cache(maxsize=_SPECS_MAX)
def _own_image(spec: Spec, owner: str) -> Spec:
    """Return a spec whose images and snapshots belong to a project."""
    mounts = tuple(replace(it, image=add_owner(owner, it.image)) for it in spec.image_mounts)
    return replace(spec, image=add_owner(owner, spec.image), image_mounts=mounts)


@functools.lru_cache(maxsize=_SPECS_MAX)
def _with_image_object(spec: Spec, reference: str) -> Spec:
    """Return a spec with the object of its image, so that the scheduler prefers nodes with it."""
    return replace(spec, image_object=reference) if reference else spec


def delete_command(request: sandbox_pb2.DeleteSandboxRequest) -> commands.DeleteSandbox:
    """Return the command for a delete request."""
    return commands.DeleteSandbox(
        request_id=request.request_id,
        fingerprint=validation.fingerprint(request, "wait"),
        sandbox=request.sandbox,
        force=request.force,
        grace_ms=int(limits.GRACE_S_DEFAULT * 1000),
        project=current_project(),
    )


def stop_command(request: sandbox_pb2.StopSandboxRequest) -> commands.StopSandbox:
    """Return the command for a stop request.

    Raises:
        InvalidArgumentError: The grace period is invalid.
    """
    return commands.StopSandbox(
        request_id=request.request_id,
        fingerprint=validation.fingerprint(request),
        sandbox=request.sandbox,
        grace_ms=_grace_ms(request),
        project=current_project(),
    )


def _grace_ms(request: sandbox_pb2.StopSandboxRequest) -> int:
    default_ms = int(limits.GRACE_S_DEFAULT * 1000)
    if not request.HasField("grace_period"):
        return default_ms
    given_ms = validation.parse_duration_ms(
        request.grace_period, "grace_period", 0, limits.GRACE_S_MAX
    )
    # For an agent, both of these values mean the sandbox's own `stop_grace_period`.
    return given_ms + 1 if given_ms in (0, default_ms) else given_ms


def start_command(request: sandbox_pb2.StartSandboxRequest) -> commands.StartSandbox:
    """Return the command for a start request."""
    return commands.StartSandbox(
        request.request_id,
        validation.fingerprint(request),
        request.sandbox,
        current_project(),
        only_if_idle=request.only_if_idle,
    )


def check_can_pause(row: SandboxRow, node: NodeRow | None) -> None:
    """Raise NotServedError if the node of a sandbox cannot freeze its programs."""
    runtimes = node.runtimes if node else ()
    offered = next((each.capabilities for each in runtimes if each.name == row.runtime), ())
    if Capability.PROGRAMS in offered and Capability.PAUSE not in offered:
        raise NotServedError(
            "a pause on a node without cgroups",
            "stop the sandbox, which keeps its files, or run prism-agent as root or in a "
            "delegated cgroup",
        )


def pause_command(request: sandbox_pb2.PauseSandboxRequest) -> commands.PauseSandbox:
    """Return the command for a pause request."""
    return commands.PauseSandbox(
        request.request_id,
        validation.fingerprint(request),
        request.sandbox,
        current_project(),
        request.to_disk,
    )


def resume_command(request: sandbox_pb2.ResumeSandboxRequest) -> commands.ResumeSandbox:
    """Return the command for a resume request."""
    return commands.ResumeSandbox(
        request.request_id, validation.fingerprint(request), request.sandbox, current_project()
    )


def update_command(request: sandbox_pb2.UpdateSandboxRequest) -> commands.UpdateSandbox:
    """Return the command for an update request.

    Raises:
        InvalidArgumentError: A field is invalid.
    """
    return commands.UpdateSandbox(
        request_id=request.request_id,
        fingerprint=validation.fingerprint(request),
        sandbox=request.sandbox,
        labels=pairs(names.validate_labels(request.labels, "labels")),
        ttl_ms=specs.parse_new_ttl_ms(request),
        removes_ttl=specs.removes_ttl(request),
        for_agent=specs.parse_new_agent_fields(request),
        replaces_programs=request.HasField("start_command") or request.remove_start_command,
        project=current_project(),
        egress=specs.parse_new_network(request),
        added_egress=parse_added_rules(request),
        # The batcher fills in this field.
        kept=None,
        **specs.parse_new_limits(request.limits),
    )


def check_disk_limit(request: sandbox_pb2.UpdateSandboxRequest, row: SandboxRow | None) -> None:
    """Refuse to make the disk of a sandbox smaller, which its file system does not support.

    Args:
        request: The request.
        row: The sandbox; None if this control node does not know it yet. A smaller limit is
            then ignored.

    Raises:
        InvalidArgumentError: The new limit is smaller than the present one.
    """
    wanted = request.limits.disk_bytes
    if row is not None and 0 < wanted < row.spec.disk_bytes:
        raise InvalidArgumentError(
            f"limits.disk_bytes: sandbox {row.name!r} has a disk of "
            f"{format_size(row.spec.disk_bytes)}, which cannot become smaller",
            field="limits.disk_bytes",
        )


def row_of(result: Result, command: Command, machine: Machine) -> SandboxRow:
    """Return the sandbox from the result of a command.

    Raises:
        PrismError: The command was refused.
    """
    if isinstance(result, Refused):
        error = result.error()
        if isinstance(error, AlreadyExistsError) and isinstance(command, commands.CreateSandbox):
            # The replicated message does not contain the state. Add it, because users often forget
            # a sandbox that has FAILED.
            holder = machine.sandbox(command.name, command.project)
            if holder is not None and error.field == "name":
                error.message += f", which is {holder.state.public.name}"
        if isinstance(error, WrongStateError) and isinstance(command, _CHANGES_OF_STATE):
            row = machine.sandbox(command.sandbox, command.project)
            # Clients add advice that depends on the state. But a container cannot be saved in any
            # state.
            if row is not None and error.field != "to_disk":
                condition_of(row).explain(error)
        raise error
    if not isinstance(result, Ok):
        raise TypeError(f"{type(command).__name__} was answered by {type(result).__name__}")
    return result.sandbox
