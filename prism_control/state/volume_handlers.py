"""Applies the commands for volumes to the tables, and binds volumes to nodes.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from prism_contract.limits import project_limit
from prism_contract.names import HOST_IMAGE
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import NodeRow
from prism_control.state.only_copies import is_build_cache
from prism_control.state.project_handlers import format_amount, no_project, over_quota
from prism_control.state.projects import NO_QUOTA, ProjectAmounts, ProjectIndex
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.specs import (
    Egress,
    OnNodeLoss,
    Spec,
    VolumeMount,
    needed_resources,
    needs_network,
    plain_name,
)
from prism_control.state.tables import Tables
from prism_control.state.volumes import CreateVolume, RemoveVolume, VolumeRow
from prism_daemon_base.isolation import overhead_bytes

#: The ids of all volumes of a node must fit into one message to its agent.
VOLUMES_MAX: Final = 10_000
#: Number of sandboxes that a refusal names.
_NAMED_MAX: Final = 5


def create(tables: Tables, command: CreateVolume) -> Applied | Refused:
    """Add a volume. Does nothing if an identical volume exists."""
    known = tables.volumes.get(command.name)
    if known is not None:
        if known.size_bytes == command.size_bytes:
            if known.directory != command.directory:
                return Refused(
                    RefusalKind.ALREADY_EXISTS,
                    f"name: there is already a volume {plain_name(command.name)!r}, which is "
                    f"{'not ' if not known.directory else ''}on network storage",
                    "name",
                    resource="volume",
                    name=plain_name(command.name),
                )
            return Applied()
        return Refused(
            RefusalKind.ALREADY_EXISTS,
            f"name: there is already a volume {plain_name(command.name)!r} of "
            f"{known.size_bytes} bytes",
            "name",
            resource="volume",
            name=plain_name(command.name),
        )
    project = command.name.rpartition("/")[0]
    if project not in tables.project_indexes:
        return no_project(project)
    index = tables.project_indexes[project]
    refused = _check_count(tables, index, 1) or check_quota(
        tables, index, project, (command.size_bytes,)
    )
    if refused is not None:
        return refused
    tables.put_volume(
        VolumeRow(
            command.name,
            command.volume_id,
            command.size_bytes,
            tables.now_ms,
            directory=command.directory,
        )
    )
    return Applied()


def remove(tables: Tables, command: RemoveVolume) -> Applied | Refused:
    """Remove a volume, if there is one with this name."""
    row = tables.volumes.get(command.name)
    if row is None:
        return Applied()
    user_rows = users(tables, command.name)
    if user_rows:
        names = ", ".join(each.name for each in user_rows[:_NAMED_MAX])
        others = f" and {len(user_rows) - _NAMED_MAX} more" if len(user_rows) > _NAMED_MAX else ""
        return Refused(
            RefusalKind.WRONG_STATE,
            f"volume {plain_name(command.name)!r} is used by {names}{others}: delete these "
            "sandboxes first",
            "name",
        )
    tables.drop_volume(row)
    return Applied()


def drop_build_caches(tables: Tables, node: NodeRow) -> None:
    """Remove the caches of builds on a node that is gone, so that they take no quota."""
    for row in [row for row in tables.volumes.values() if row.node_id == node.id]:
        if is_build_cache(row) and row.name not in tables.volume_users:
            tables.drop_volume(row)


def users(tables: Tables, name: str) -> list[SandboxRow]:
    """Return the sandboxes that use a volume and are not DELETED, in the order of creation."""
    rows = [tables.sandboxes[key] for key in tables.volume_users.get(name, ())]
    return sorted(rows, key=lambda row: row.create_revision)


def check_quota(
    tables: Tables,
    index: ProjectIndex,
    project: str,
    sizes: Sequence[int],
    disk_bytes: int = 0,
    *,
    count_existing: bool = True,
) -> Refused | None:
    """Return why the quota of a project does not allow new volumes; None if it does.

    Args:
        tables: The state.
        index: The index of the project.
        project: The name of the project.
        sizes: The sizes of the new volumes in bytes.
        disk_bytes: Disk limit of the sandbox that is created with them.
        count_existing: Whether to count the sandboxes and volumes that exist.
    """
    quota = index.quota
    if quota is NO_QUOTA or not sizes:
        return None
    used = tables.used_everywhere(project) if count_existing else ProjectAmounts()
    if quota.volumes and used.volumes + len(sizes) > quota.volumes:
        return over_quota(project, f"{used.volumes} of {quota.volumes} volumes in use")
    more = sum(sizes)
    in_use = used.disk_bytes + disk_bytes
    if quota.disk_bytes and in_use + more > quota.disk_bytes:
        return over_quota(
            project,
            f"{format_amount(in_use)} of {format_amount(quota.disk_bytes)} of disk in use, and the "
            f"volume{'s need' if len(sizes) > 1 else ' needs'} {format_amount(more)} more",
        )
    return None


def check_quota_for_new_volumes(
    tables: Tables, index: ProjectIndex, project: str, spec: Spec, *, count_existing: bool = True
) -> Refused | None:
    """Return why the quota does not allow the volumes that a new sandbox would add."""
    missing = {
        mount.name: mount.size_bytes for mount in spec.volumes if mount.name not in tables.volumes
    }
    sizes = tuple(missing.values())
    return check_quota(
        tables, index, project, sizes, spec.disk_bytes, count_existing=count_existing
    )


def resolve(
    tables: Tables, sandbox_id: str, spec: Spec, index: ProjectIndex, project: str
) -> Spec | Refused:
    """Return a new sandbox's spec with the ids of its volumes. Missing volumes are created."""
    nodes: dict[str, VolumeRow] = {}
    missing: dict[str, VolumeMount] = {}
    for mount in spec.volumes:
        row = tables.volumes.get(mount.name)
        if row is None:
            missing.setdefault(mount.name, mount)
        elif row.node_id:
            nodes.setdefault(row.node_id, row)
    if len(nodes) > 1:
        one, other = list(nodes.values())[:2]
        return Refused(
            RefusalKind.INVALID,
            f"spec.volumes: volume {plain_name(one.name)!r} is on node {one.node_name}, and volume "
            f"{plain_name(other.name)!r} on node {other.node_name}: a sandbox can only use volumes "
            "of one node",
            "spec.volumes",
        )
    refused = (
        _check_count(tables, index, len(missing))
        or _check_node_loss(tables, spec)
        or check_quota_for_new_volumes(tables, index, project, spec)
    )
    if refused is not None:
        return refused
    for number, mount in enumerate(missing.values()):
        # Every member must choose the same id, and the sandbox's id is unique.
        volume_id = f"vol-{sandbox_id.rpartition('-')[2]}-{number}"
        tables.put_volume(VolumeRow(mount.name, volume_id, mount.size_bytes, tables.now_ms))
    volumes = tuple(_resolve(tables, mount) for mount in spec.volumes)
    if volumes[0].directory and not spec.reschedules:
        # The sandbox's node must stop the sandbox before another node can use the volume.
        return replace(spec, volumes=volumes, on_node_loss=OnNodeLoss.RESCHEDULE)
    return replace(spec, volumes=volumes)


def _check_node_loss(tables: Tables, spec: Spec) -> Refused | None:
    """Refuse a sandbox that combines local volumes with network volumes or with rescheduling."""
    rows = [tables.volumes.get(mount.name) for mount in spec.volumes]
    local = [
        mount.name
        for mount, row in zip(spec.volumes, rows, strict=True)
        if row is None or not row.directory
    ]
    if local and len(local) < len(rows):
        return Refused(
            RefusalKind.INVALID,
            f"spec.volumes: volume {plain_name(local[0])!r} is not on network storage, but others "
            "are: a sandbox can only use one kind",
            "spec.volumes",
        )
    if local and spec.reschedules:
        return Refused(
            RefusalKind.INVALID,
            "spec.on_node_loss: a sandbox with volumes cannot be started on another node, because "
            "their files are on its node: leave this field out, or use network volumes",
            "spec.on_node_loss",
        )
    return None


def _resolve(tables: Tables, mount: VolumeMount) -> VolumeMount:
    row = tables.volumes[mount.name]
    return replace(mount, volume_id=row.id, size_bytes=row.size_bytes, directory=row.directory)


def check_start(tables: Tables, row: SandboxRow) -> Refused | None:
    """Refuse to restart a STOPPED sandbox if its network volumes have left its node."""
    for mount in row.spec.volumes:
        volume = tables.volumes[mount.name]
        if mount.directory and (volume.node_id, volume.epoch) != (row.node_id, mount.epoch):
            return Refused(
                RefusalKind.WRONG_STATE,
                f"volume {plain_name(mount.name)!r} of sandbox {row.name!r} was moved from node "
                f"{row.node_name} while that node was lost: create a new sandbox with the volume",
                "sandbox",
            )
    return None


def can_use(tables: Tables, spec: Spec, node: NodeRow) -> bool:
    """Return whether a node has all volumes of a sandbox, or can get them."""
    return all(tables.volumes[mount.name].node_id in ("", node.id) for mount in spec.volumes)


def bind(tables: Tables, spec: Spec, node: NodeRow) -> Spec:
    """Bind the volumes of a sandbox to its node, if they have none yet.

    Returns:
        The spec of the sandbox, with the epochs of network volumes.
    """
    mounts = []
    for mount in spec.volumes:
        row = tables.volumes[mount.name]
        if not row.node_id:
            epoch = row.epoch + 1 if row.directory else 0
            row = replace(row, node_id=node.id, node_name=node.name, epoch=epoch)
        if not row.directory:
            row = replace(row, last_use=_placement_requirements(spec))
        if row != tables.volumes[mount.name]:
            tables.put_volume(row)
        mounts.append(replace(mount, epoch=row.epoch))
    return replace(spec, volumes=tuple(mounts)) if spec.volumes[0].directory else spec


def _placement_requirements(spec: Spec) -> Spec:
    """Return a spec with only the fields that say which nodes can run a sandbox."""
    needed = needed_resources(spec)
    # `needed_resources` adds the overhead of the runtime again.
    memory_bytes = needed.memory_bytes - overhead_bytes(spec.runtime, spec.privileged)
    return Spec(
        HOST_IMAGE,
        needed.cpu_millicores,
        memory_bytes,
        spec.disk_bytes,
        0,
        runtime=spec.runtime,
        node_selector=spec.node_selector,
        devices=spec.devices,
        egress=Egress() if needs_network(spec) else None,
        privileged=spec.privileged,
        is_hardened=spec.is_hardened,
    )


def _check_count(tables: Tables, index: ProjectIndex, more: int) -> Refused | None:
    limit = project_limit(VOLUMES_MAX, len(tables.volumes) - index.volume_count)
    if not more or index.volume_count + more <= limit:
        return None
    return Refused(
        RefusalKind.INVALID,
        f"the project has {index.volume_count} volumes, and the cluster has no room for more of "
        "them: remove some first",
        "name",
    )
