"""Applies the commands for projects to the tables, and checks the quotas of projects."""

from __future__ import annotations

from typing import Final

from msgspec.structs import astuple, replace

from prism_contract.limits import GIB, MIB, project_limit
from prism_control.state.catalogue_handlers import remove_owner
from prism_control.state.projects import (
    NO_QUOTA,
    UNCHANGED,
    WEIGHT_DEFAULT,
    CreateProject,
    DeleteProject,
    ProjectAmounts,
    ProjectRow,
    Quota,
    UpdateProject,
    counted,
)
from prism_control.state.results import Applied, ProjectOk, RefusalKind, Refused
from prism_control.state.specs import Spec
from prism_control.state.tables import Tables
from prism_control.state.tokens import PutToken
from prism_daemon_base.isolation import is_isolated

#: Each project costs some KiB of memory on each control node, and time in each fair-share decision.
PROJECTS_MAX: Final = 10_000
#: Memory for the rows of all sandboxes, on each control node: about 950,000 with usual specs. A
#: sandbox that only waits needs no node, so nothing else limits their number.
SANDBOXES_BYTES_MAX: Final = 2 * GIB


def create_project(tables: Tables, command: CreateProject) -> ProjectOk | Refused:
    """Add a project. A repeated request returns the project."""
    known = tables.projects.get(command.name)
    if known is not None and command.request_id == known.request_id:
        return ProjectOk(known)
    if known is not None:
        return Refused(
            RefusalKind.ALREADY_EXISTS,
            f"there is already a project {command.name!r}",
            "name",
            resource="project",
            name=command.name,
        )
    if len(tables.projects) >= PROJECTS_MAX:
        return Refused(
            RefusalKind.INVALID,
            f"there are {PROJECTS_MAX} projects, which is the maximum: delete some first",
        )
    row = _new_row(tables, command.name, command.quota, command.weight, command.request_id)
    row = replace(row, regions=command.regions, placement=command.placement, id=command.project_id)
    row = replace(row, downloads=command.downloads, isolation=command.isolation)
    row = replace(row, history_ms=command.history_ms, restores=command.restores)
    row = replace(row, repeats=command.repeats)
    return ProjectOk(tables.put_project(row))


def update_project(tables: Tables, command: UpdateProject) -> ProjectOk | Refused:
    """Change the settings of a project."""
    known = tables.projects.get(command.name)
    if known is None and command.name:
        return no_project(command.name)
    if known is None:
        known = _new_row(tables, "", NO_QUOTA, WEIGHT_DEFAULT, "")
    if known.region:
        return _wrong_region(tables, known)
    quota = Quota(
        *(
            getattr(known.quota if value == UNCHANGED else command.quota, field)
            for field in Quota.__struct_fields__
            for value in (getattr(command.quota, field),)
        )
    )
    weight = known.weight if command.weight == UNCHANGED else command.weight
    regions = known.regions if command.regions is None else command.regions
    placement = command.placement or known.placement
    row = replace(known, quota=quota, weight=weight, regions=regions, placement=placement)
    isolation = known.isolation if command.isolation is None else command.isolation
    row = replace(row, downloads=command.downloads or known.downloads, isolation=isolation)
    history_ms = known.history_ms if command.history_ms is None else command.history_ms
    restores = known.restores if command.restores is None else command.restores
    repeats = known.repeats if command.repeats is None else command.repeats
    row = replace(row, history_ms=history_ms, restores=restores, repeats=repeats)
    is_stricter = not is_isolated(known.isolation, isolation)
    if is_stricter and (refused := _check_all_are_isolated(tables, row)):
        return refused
    return ProjectOk(tables.put_project(row))


def _check_all_are_isolated(tables: Tables, project: ProjectRow) -> Refused | None:
    """Return why a project cannot require its new isolation yet; None if it can."""
    name = project.name or "default"
    for sandbox_id in tables.project_indexes[project.name].names.values():
        row = tables.sandboxes[sandbox_id]
        if not is_isolated(row.spec.runtime, project.isolation):
            text = (
                f"project {name!r} has sandboxes without --runtime {project.isolation}, such as "
                f"{row.name!r}"
            )
            return Refused(RefusalKind.WRONG_STATE, f"{text}: delete them first", "isolation")
    used = tables.used_elsewhere.get(project.id)
    if used is not None and used.sandboxes:
        # This region does not know the runtimes of sandboxes in other regions.
        text = f"project {name!r} has sandboxes in other regions: delete them first"
        return Refused(RefusalKind.WRONG_STATE, text, "isolation")
    return None


def check_isolation(tables: Tables, project: str, spec: Spec) -> Refused | None:
    """Return why a project does not allow the runtime of a sandbox; None if it does."""
    isolation = tables.project_indexes[project].isolation
    if is_isolated(spec.runtime, isolation):
        return None
    return Refused(
        RefusalKind.INVALID,
        f"spec.runtime: project {project or 'default'!r} requires the isolation {isolation}: "
        f"create the sandbox with the runtime {isolation}",
        "spec.runtime",
    )


def delete_project(tables: Tables, command: DeleteProject) -> Applied | Refused:
    """Remove a project without sandboxes and volumes, with its tokens."""
    if not command.name or command.name not in tables.projects:
        return no_project(command.name)
    if tables.projects[command.name].region:
        return _wrong_region(tables, tables.projects[command.name])
    count = len(tables.project_indexes[command.name].names)
    if count:
        return Refused(
            RefusalKind.WRONG_STATE,
            f"project {command.name!r} has {count} sandbox{'es' if count > 1 else ''}: delete "
            f"{'them' if count > 1 else 'it'} first",
            "name",
        )
    volumes = sum(name.startswith(f"{command.name}/") for name in tables.volumes)
    if volumes:
        return Refused(
            RefusalKind.WRONG_STATE,
            f"project {command.name!r} has {volumes} volume{'s' if volumes > 1 else ''}: remove "
            f"{'them' if volumes > 1 else 'it'} first",
            "name",
        )
    if tables.project_id(command.name) in tables.used_elsewhere:
        return Refused(
            RefusalKind.WRONG_STATE,
            f"project {command.name!r} has sandboxes or volumes in other regions: delete them",
            "name",
        )
    remove_owner(tables, tables.image_owner(command.name))
    tables.drop_project(command.name)
    return Applied()


def put_token(tables: Tables, command: PutToken) -> Applied | Refused:
    """Add a token, or replace its secret, unless its project was deleted in the meantime."""
    if tables.project_id(command.token.project) != command.token.project_id:
        return no_project(command.token.project)
    return tables.tokens.put(command, tables.now_ms)


def sum_projects(tables: Tables, count_max: int) -> list[tuple[str, ProjectAmounts, Quota]]:
    """Return the usage and the quota of each project; see `Machine.project_amounts`."""
    indexes = list(tables.project_indexes.items())
    amounts = [(name, index.used, index.quota) for name, index in indexes[:count_max]]
    others = [astuple(index.used) for _, index in indexes[count_max:]]
    if others:
        sums = map(sum, zip(*others, strict=True))
        amounts.append(("(others)", ProjectAmounts(*sums), NO_QUOTA))
    return amounts


def _new_row(tables: Tables, name: str, quota: Quota, weight: int, request_id: str) -> ProjectRow:
    revision = tables.revision + 1
    return ProjectRow(
        name=name,
        quota=quota,
        weight=weight,
        request_id=request_id,
        create_ms=tables.now_ms,
        create_revision=revision,
        revision=revision,
    )


def _wrong_region(tables: Tables, row: ProjectRow) -> Refused:
    region = tables.regions[row.region].name
    text = f"project {row.name!r} belongs to the region {region}: use --region {region}"
    return Refused(RefusalKind.WRONG_STATE, text, "name")


def no_project(name: str) -> Refused:
    """Return the refusal of a command for a project that does not exist."""
    return Refused(RefusalKind.NOT_FOUND, f"no project {name!r}", "project", resource="project")


def check_quota(
    quota: Quota, used: ProjectAmounts, project: str, new: Spec, old: Spec | None
) -> Refused | None:
    """Return why the quota of a project does not allow a sandbox; None if it does.

    Args:
        quota: The limits of the project.
        used: The resources that the project uses.
        project: The name of the project.
        new: The new limits of the sandbox.
        old: The limits that it has now; None if it is to be created.
    """
    if old is None and quota.sandboxes and used.sandboxes >= quota.sandboxes:
        return over_quota(project, f"{used.sandboxes} of {quota.sandboxes} sandboxes in use")
    more = counted(new) if old is None else counted(new).plus(counted(old), -1)
    return check_more(quota, used, project, more)


def check_more(
    quota: Quota, used: ProjectAmounts, project: str, added: ProjectAmounts
) -> Refused | None:
    """Return why the quota of a project does not allow a sandbox to need more; None if it does."""
    if quota.devices and added.devices > 0 and used.devices + added.devices > quota.devices:
        return over_quota(
            project,
            f"{used.devices} of {quota.devices} devices in use, and the sandbox needs "
            f"{added.devices} more",
        )
    for field, what in _AMOUNTS:
        limit = getattr(quota, field)
        in_use = getattr(used, field)
        more = getattr(added, field)
        if limit and more > 0 and in_use + more > limit:
            return over_quota(
                project,
                f"{_amount(field, in_use)} of {_amount(field, limit)}{what} in use, and the "
                f"sandbox needs {_amount(field, more)} more",
            )
    return None


def check_row_bytes(tables: Tables, project: str, more: int) -> Refused | None:
    """Return why the rows of a project's sandboxes cannot grow by some bytes; None if they can."""
    index = tables.project_indexes[project]
    limit = project_limit(SANDBOXES_BYTES_MAX, tables.row_bytes - index.row_bytes)
    if more <= 0 or index.row_bytes + more <= limit:
        return None
    return Refused(
        RefusalKind.NO_CAPACITY,
        f"project {project or 'default'!r}: its {len(index.names)} sandboxes take "
        f"{format_amount(index.row_bytes)} of the control nodes' memory, which is the limit: "
        "delete some, or give them fewer environment variables",
    )


_AMOUNTS: Final = (
    ("cpu_millicores", ""),
    ("memory_bytes", " of memory"),
    ("disk_bytes", " of disk"),
)


def over_quota(project: str, what: str) -> Refused:
    """Return the refusal of a command that a quota does not allow."""
    return Refused(RefusalKind.QUOTA_EXCEEDED, f"project {project or 'default'!r}: {what}")


def _amount(field: str, value: int) -> str:
    return f"{value / 1000:g} cores" if field == "cpu_millicores" else format_amount(value)


def format_amount(value: int) -> str:
    """Return a number of bytes as text. It is part of replicated messages."""
    return f"{value / GIB:g} GiB" if value >= GIB else f"{value / MIB:g} MiB"
