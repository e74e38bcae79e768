"""Turns the tables into the rows of a snapshot, and back."""

from __future__ import annotations

from operator import attrgetter

from msgspec.structs import replace

from prism_control.state.model import (
    SandboxState,
)
from prism_control.state.nodes import ReportedObject
from prism_control.state.sizes import spec_bytes
from prism_control.state.snapshot import SnapshotView
from prism_control.state.tables import Tables


def view_of(tables: Tables, index: int) -> SnapshotView:
    """Return all rows, as the snapshot at a log index.

    The rows are in tuples instead of lists. Python's garbage collector examines such a tuple
    once, which takes about 10 ms for 100,000 rows, and then ignores it, because it cannot be
    part of a cycle.
    """
    return SnapshotView(
        index=index,
        revision=tables.revision,
        now_ms=tables.now_ms,
        sandboxes=tuple(tables.sandboxes.values()),
        nodes=tuple(tables.nodes.values()),
        requests=tuple(tables.requests.rows.values()),
        command_version=tables.command_version,
        registry_logins=tuple(tables.registry_logins.values()),
        access=tables.tokens.save(),
        projects=tuple(tables.projects.values()),
        volumes=tuple(tables.volumes.values()),
        secrets=tuple(tables.secrets.values()),
        usage=tables.usage.rows(),
        node_totals=tuple(tables.usage.totals.values()),
        node_groups=tuple(tables.node_groups.values()),
        instances=tuple(tables.instances.values()),
        regions=tuple(tables.regions.values()),
        region_access=tuple(tables.region_access.values()),
        join_tokens=tuple(tables.joining.tokens.values()),
        admissions=tuple(tables.joining.admissions.values()),
        saved=tuple(tables.catalogue.rows.values()),
        leases=tuple(tables.catalogue.leases.values()),
        series=tuple(tables.catalogue.series.values()),
        awaited=tuple(map(ReportedObject, sorted(tables.catalogue.awaited))),
        node_reports=tables.catalogue.node_reports(),
        moves=tuple(tables.moves.values()),
        stored=tuple(tables.catalogue.stored.copies.values()),
        uploads=tuple(tables.catalogue.stored.uploads.values()),
        garbage=tuple(tables.catalogue.stored.garbage.values()),
        holds=tuple(tables.catalogue.stored.holds.values()),
        logs=tuple(tables.histories.logs.rows.values()),
        histories=tuple(tables.histories.rows.values()),
        parts=tuple(tables.histories.archive.parts.values()),
        archive_pins=tuple(tables.histories.archive.pins.values()),
    )


def load_tables(view: SnapshotView) -> Tables:
    """Return the tables of a snapshot, with their indexes. Its rows already share equal specs."""
    tables = Tables(view.revision, view.now_ms, view.command_version)
    for saved in view.access:
        tables.tokens.load(saved)
    tables.joining.tokens.update((token.digest, token) for token in view.join_tokens)
    tables.joining.admissions.update((each.name, each) for each in view.admissions)
    tables.usage.load(view.usage, view.node_totals)
    tables.catalogue.load(view.saved, view.leases, view.series, view.node_reports)
    tables.catalogue.awaited = {each.reference for each in view.awaited}
    tables.catalogue.stored.load(view.stored, view.uploads, view.garbage, view.holds)
    for log in view.logs:
        tables.histories.logs.put(log)
    tables.histories.archive.load(view.parts, view.archive_pins)
    for history in view.histories:
        tables.histories.put(replace(history, spec=tables.intern(history.spec)), tables.now_ms)
    for project in view.projects:
        tables._load_project(project)
    for row in view.sandboxes:
        tables.intern(row.spec)
        tables._add(row, tables.project_indexes[row.project])
        if row.id in tables.histories.rows:
            tables.histories.index(row)
    deleted = [row for row in tables.sandboxes.values() if row.state is SandboxState.DELETED]
    deleted.sort(key=attrgetter("revision"))
    tables.tombstones.extend(row.id for row in deleted)
    tables._tombstone_bytes = sum(spec_bytes(row.spec) for row in deleted)
    for node in view.nodes:
        tables.nodes[node.id] = node
        tables.node_names[node.name] = node.id
    for request in view.requests:
        tables.requests.add(request)
    tables.registry_logins.update(
        ((login.project, login.registry), login) for login in view.registry_logins
    )
    for volume in view.volumes:
        tables.volumes[volume.name] = volume
        tables._count_volume(volume, 1)
    tables.moves.update((move.id, move) for move in view.moves)
    tables.secrets.update((secret.name, secret) for secret in view.secrets)
    tables.node_groups.update((group.name, group) for group in view.node_groups)
    tables.instances.update((instance.name, instance) for instance in view.instances)
    for region in view.regions:
        tables.put_region(region)
    for access in view.region_access:
        tables.put_region_access(access)
    return tables
