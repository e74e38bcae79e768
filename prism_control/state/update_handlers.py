"""Changes the labels, deadline, limits, network rules and other settings of a sandbox.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Final

from msgspec.structs import replace

from prism_contract.limits import LABELS_MAX, MIB
from prism_control.state.commands import (
    UpdateSandbox,
)
from prism_control.state.egress_rules import check_egress, with_rules
from prism_control.state.model import (
    HOLDS_ALL_RESOURCES,
    SAVING_STATES,
    SandboxRow,
    SandboxState,
)
from prism_control.state.placed import minus
from prism_control.state.project_handlers import (
    check_quota,
    check_row_bytes,
)
from prism_control.state.results import Ok, RefusalKind, Refused
from prism_control.state.sandbox_handlers import not_found, wrong_state
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import (
    KeptRoom,
    Spec,
    needed_resources,
    pairs,
)
from prism_control.state.tables import Tables

#: Protobuf's wire type for a value that begins with its length.
_LENGTH_DELIMITED: Final = 2
#: The size of a value, for the wire types that have a fixed one.
_FIXED_BYTES: Final = {1: 8, 5: 4}


def update(tables: Tables, command: UpdateSandbox) -> Ok | Refused:
    """Change the labels, deadline, limits, network rules or other settings of a sandbox."""
    row = tables.sandbox(command.sandbox, command.project)
    if row is None or row.state is SandboxState.DELETED:
        return not_found(command.sandbox)
    if row.state is SandboxState.DELETING:
        return wrong_state(row, "changed")
    labels = dict(row.spec.labels)
    labels.update(command.labels)
    new_labels = pairs({key: value for key, value in labels.items() if value})
    if len(new_labels) > LABELS_MAX:
        return Refused(
            RefusalKind.INVALID,
            f"labels: sandbox {row.name!r} would have {len(new_labels)} labels, and can have "
            f"at most {LABELS_MAX}",
            "labels",
        )
    expire_ms = tables.now_ms + command.ttl_ms if command.ttl_ms else row.expire_ms
    spec = replace(row.spec, labels=new_labels)
    if command.removes_ttl:
        expire_ms = 0
        spec = replace(spec, ttl_ms=0)  # otherwise its forks would inherit it
    if command.has_limits:
        spec = resized(spec, command)
        index = tables.project_indexes[row.project]
        refused = (
            _reservation_refusal(row, spec)
            or _limits_refusal(tables, row, spec, command.kept)
            or check_quota(
                index.quota, tables.used_everywhere(row.project), row.project, spec, row.spec
            )
        )
        if refused is not None:
            return refused
    egress = command.egress
    if command.added_egress is not None:
        egress = with_rules(row.spec.egress, command.added_egress)
    if egress is not None:
        if (refused := check_egress(tables, row, egress)) is not None:
            return refused
        spec = replace(spec, egress=egress)
    if command.for_agent:
        # Saved programs would resume with the earlier command.
        if command.replaces_programs and (row.saved is not None or row.state in SAVING_STATES):
            return wrong_state(row, "given another start command: resume it first")
        spec = replace(spec, for_agent=replace_fields(spec.for_agent, dict(command.for_agent)))
    if spec == row.spec and expire_ms == row.expire_ms:
        return Ok(row)
    refused = check_row_bytes(tables, row.project, spec_bytes(spec) - spec_bytes(row.spec))
    return refused or Ok(tables.update_sandbox(row, spec=tables.intern(spec), expire_ms=expire_ms))


def replace_fields(message: bytes, fields: dict[int, bytes]) -> bytes:
    """Return an encoded protobuf message with other fields, in the order of their numbers.

    The state machine must not use generated code, whose output can differ between control nodes.
    The API cannot do this either: of two concurrent updates, one would be lost.
    """
    parts = list(fields.items())
    end = 0
    while end < len(message):
        begin = end
        tag, end = _read_varint(message, end)
        number, wire_type = divmod(tag, 8)
        if wire_type in _FIXED_BYTES:
            end += _FIXED_BYTES[wire_type]
        else:
            value, end = _read_varint(message, end)
            if wire_type == _LENGTH_DELIMITED:
                end += value
        if number not in fields:
            parts.append((number, message[begin:end]))
    parts.sort(key=itemgetter(0))
    return b"".join(encoded for _, encoded in parts)


def _read_varint(data: bytes, begin: int) -> tuple[int, int]:
    """Return the varint at a position, and the position after it."""
    value = 0
    end = begin
    while True:
        value |= (data[end] & 0x7F) << 7 * (end - begin)
        end += 1
        if data[end - 1] < 0x80:
            return value, end


def resized(spec: Spec, command: UpdateSandbox) -> Spec:
    """Return a spec with the limits of an update."""
    return replace(
        spec,
        cpu_millicores=command.cpu_millicores or spec.cpu_millicores,
        memory_bytes=command.memory_bytes or spec.memory_bytes,
        # A disk cannot shrink. Quotas and moves rely on a limit that is not below its size.
        disk_bytes=max(command.disk_bytes, spec.disk_bytes),
        processes_max=command.processes_max or spec.processes_max,
        reserved_cpu_millicores=command.reserved_cpu_millicores
        or _at_most(spec.reserved_cpu_millicores, command.cpu_millicores),
        reserved_memory_bytes=command.reserved_memory_bytes
        or _at_most(spec.reserved_memory_bytes, command.memory_bytes),
    )


def _at_most(reserved: int | None, new_limit: int) -> int | None:
    return min(reserved, new_limit) if reserved is not None and new_limit else reserved


def _reservation_refusal(row: SandboxRow, spec: Spec) -> Refused | None:
    """Return the refusal if `spec` reserves more than its limits allow to use; otherwise None."""
    for what, field, reserved, limit in (
        ("CPU", "reserved_cpu_millicores", spec.reserved_cpu_millicores, spec.cpu_millicores),
        ("memory", "reserved_memory_bytes", spec.reserved_memory_bytes, spec.memory_bytes),
    ):
        if reserved is not None and reserved > limit:
            return Refused(
                RefusalKind.INVALID,
                f"limits.{field}: sandbox {row.name!r} cannot reserve {_amount(what, reserved)} "
                f"with a {what} limit of {_amount(what, limit)}: raise the limit too",
                f"limits.{field}",
            )
    return None


def _limits_refusal(
    tables: Tables, row: SandboxRow, spec: Spec, kept: KeptRoom | None
) -> Refused | None:
    """Return why a sandbox cannot get the limits of `spec`; None if it can.

    The limits of a sandbox that waits for a place cannot change, because the scheduler may be
    placing it.
    """
    if row.detached is not None:
        return None
    node = tables.nodes.get(row.node_id)
    may_change = HOLDS_ALL_RESOURCES[row.state] or row.state is SandboxState.STOPPED
    if not may_change or node is None or row.saved is not None or row.state in SAVING_STATES:
        return wrong_state(row, "resized")
    # Only limits that increase count: the node may have returned with less than is allocated.
    more = minus(needed_resources(spec), needed_resources(row.spec))
    unused = tables.placed.free(node)
    free = tables.placed.free(node, kept)
    if row.state is SandboxState.STOPPED:
        # A stopped sandbox takes CPU and memory only when it starts. Then all of it must fit.
        room = minus(node.capacity, needed_resources(row.spec))
        unused = replace(
            unused,
            cpu_millicores=min(unused.cpu_millicores, room.cpu_millicores),
            memory_bytes=min(unused.memory_bytes, room.memory_bytes),
        )
        free = replace(unused, disk_bytes=free.disk_bytes)
    for what, added, available, unallocated in (
        ("CPU", more.cpu_millicores, free.cpu_millicores, unused.cpu_millicores),
        ("memory", more.memory_bytes, free.memory_bytes, unused.memory_bytes),
        ("disk", more.disk_bytes, free.disk_bytes, unused.disk_bytes),
    ):
        if added > available:
            text = f"{_amount(what, added)} more of {what}: {_amount(what, available)} is free"
            if added <= unallocated:
                text += ", and the rest is reserved for other sandboxes: try again in a few minutes"
            return Refused(RefusalKind.NO_CAPACITY, f"node {node.name!r} has no room for {text}")
    return None


def _amount(what: str, value: int) -> str:
    return f"{value}m" if what == "CPU" else f"{value // MIB} MiB"
