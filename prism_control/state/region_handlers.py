"""Applies the commands for regions to the tables."""

from __future__ import annotations

from msgspec.structs import asdict, replace

from prism_control.state.catalogue_handlers import remove_owner
from prism_control.state.projects import WEIGHT_DEFAULT, Placement, ProjectRow, Quota
from prism_control.state.regions import (
    REGIONS_MAX,
    LeaveRegions,
    PassOn,
    PutRegions,
    RegionAccess,
    SetRegionUse,
)
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.tables import Tables
from prism_control.state.tokens import RemoveToken


def put(tables: Tables, command: PutRegions) -> Applied:
    """Merge rows of regions."""
    for row in command.regions:
        known = tables.regions.get(row.cluster_id)
        is_old = known is not None and known.change_ms >= row.change_ms
        if is_old or (known is None and len(tables.regions) >= REGIONS_MAX):
            continue
        tables.put_region(row)
        if row.is_gone:
            # The projects of the removed region can have tokens, secrets and snapshots in other
            # regions.
            for project in list(tables.projects.values()):
                if project.region == row.cluster_id:
                    tables.put_project(replace(project, region=""))
            set_access(tables, RegionAccess(row.cluster_id))
    return Applied()


def set_access(tables: Tables, command: RegionAccess) -> Applied:
    """Accept the tokens of a region, and create its projects here."""
    region = tables.regions.get(command.cluster_id)
    if region is None or (region.is_gone and (command.tokens or command.projects)):
        return Applied()
    before = tables.region_access.get(command.cluster_id)
    used = () if before is None or region.is_gone else before.used
    tables.put_region_access(replace(command, used=used))
    # Otherwise everybody could create a token here, and use it there.
    tables.tokens.required |= command.needs_tokens
    if not region.is_gone:
        # A region that has left may join again with its old tokens, so its revocations are kept.
        tables.tokens.forget_revoked(command.cluster_id)
    # Apply the revocations of all regions, because a revocation can arrive before its token.
    for access in tables.region_access.values():
        for token_id in access.revoked:
            tables.tokens.remove(RemoveToken(token_id))
    _release_projects(tables, command)
    for shared in command.projects:
        known = tables.projects.get(shared.name)
        if known is None:
            revision = tables.revision + 1
            known = ProjectRow(
                name=shared.name,
                quota=Quota(),
                weight=WEIGHT_DEFAULT,
                request_id="",
                create_ms=tables.now_ms,
                create_revision=revision,
                revision=revision,
                region=command.cluster_id,
                id=shared.id,
            )
        elif shared.request_id and not known.request_id and known.id == shared.id:
            # The project's region has joined again.
            known = replace(known, region=command.cluster_id)
        elif known.region != command.cluster_id:
            # Another project with the same name exists here already.
            continue
        placement = next((each for each in Placement if each == shared.placement), Placement.HERE)
        updated = replace(known, **asdict(shared) | {"placement": placement, "request_id": ""})
        if updated != tables.projects.get(shared.name):
            tables.put_project(updated)
    return Applied()


def set_use(tables: Tables, command: SetRegionUse) -> Applied:
    """Count the resources that projects use in another region towards their quotas."""
    access = tables.region_access.get(command.cluster_id)
    if access is None or tables.regions[command.cluster_id].is_gone:
        return Applied()
    tables.put_region_access(replace(access, used=command.used))
    return Applied()


def pass_on(tables: Tables, command: PassOn) -> Refused:
    """Return the result that redirects each retry of this request to the other region."""
    text = f"this sandbox is being created in the region {command.region}"
    return Refused(RefusalKind.PASSED_ON, text, command.region)


def _release_projects(tables: Tables, command: RegionAccess) -> None:
    """Remove the projects that the region does not have any more.

    A project that has sandboxes or volumes here now belongs to this region. So does a project that
    has saved objects here, because otherwise nobody could use or remove them; but its tokens,
    logins and secrets are removed.
    """
    # A later project of the same name may belong to other people.
    existing = {(shared.name, shared.id) for shared in command.projects}
    for row in list(tables.projects.values()):
        if row.region != command.cluster_id or (row.name, row.id) in existing:
            continue
        index = tables.project_indexes[row.name]
        if index.names or index.volume_count:
            tables.put_project(replace(row, region=""))
            continue
        owner = tables.image_owner(row.name)
        tables.drop_project(row.name)
        has_objects = any(
            it.is_named and not it.is_cache for it in tables.catalogue.of_owner(owner)
        )
        histories = tables.histories
        if not (has_objects or histories.of_owner(owner) or histories.archive.of_owner(owner)):
            remove_owner(tables, owner)
        else:
            tables.put_project(replace(row, region=""))


def leave(tables: Tables, command: LeaveRegions) -> Applied:
    """Forget all regions."""
    for key in tables.regions:
        tables.tokens.set_others(key, ())
        tables.tokens.set_others(f"region {key}", ())
    tables.regions.clear()
    tables.region_access.clear()
    tables.used_elsewhere.clear()
    for row in list(tables.projects.values()):
        if row.region:
            tables.put_project(replace(row, region=""))
    return Applied()
