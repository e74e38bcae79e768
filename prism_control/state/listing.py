"""Lists the sandboxes in the tables: by a prefix, and in pages that match a filter."""

from __future__ import annotations

from itertools import chain
from operator import attrgetter
from typing import Final

from prism_control.state.model import (
    SandboxRow,
    SandboxState,
)
from prism_control.state.search import SandboxFilter
from prism_control.state.tables import Tables

#: If at most this number of sandboxes can match a filter, a page examines only these.
CANDIDATES_MAX: Final = 2000


def with_prefix(tables: Tables, prefix: str, project: str, count_max: int) -> set[str]:
    """Return the ids of the sandboxes of a project whose name or id starts with a prefix.

    DELETED sandboxes are left out. The search ends when `count_max` are found.
    """
    matching_ids: set[str] = set()
    index = tables.project_indexes.get(project)
    if index is None:
        return matching_ids
    for key in index.prefixes.with_prefix(prefix):
        owner = index.names.get(key)
        if owner is not None:
            matching_ids.add(owner)
        row = tables.sandboxes.get(key)
        if row is not None and row.project == project and row.state is not SandboxState.DELETED:
            matching_ids.add(key)
        if len(matching_ids) >= count_max:
            break
    return matching_ids


def page(
    tables: Tables, after: int, limit: int, wanted: SandboxFilter, *, newest_first: bool
) -> tuple[list[SandboxRow], int]:
    """Return a page of the sandboxes that match a filter; see `CreationOrder.page`.

    DELETED sandboxes are left out, unless the filter has this state.
    """
    candidates = _find_candidates(tables, wanted)
    if candidates is None:
        return tables._order.page(after, limit, wanted, newest_first=newest_first)
    rows = list(filter(wanted.matcher(), map(tables.sandboxes.__getitem__, candidates)))
    if after and newest_first:
        rows = [row for row in rows if row.create_revision < after]
    elif after:
        rows = [row for row in rows if row.create_revision > after]
    rows.sort(key=attrgetter("create_revision"), reverse=newest_first)
    return rows[:limit], rows[limit - 1].create_revision if len(rows) > limit else 0


def _find_candidates(tables: Tables, wanted: SandboxFilter) -> set[str] | None:
    """Return all sandboxes in the wanted states, or on the wanted node, if they are few."""
    choices: list[list[set[str]]] = []
    if wanted.states:
        choices.append([tables.by_state[state] for state in wanted.states])
    if wanted.node:
        node = tables.node(wanted.node)
        # LOST, FAILED and DELETED sandboxes keep the name of their last node.
        unplaced = [tables.by_state[SandboxState.LOST], tables.by_state[SandboxState.FAILED]]
        if SandboxState.DELETED in wanted.states:
            unplaced.append(tables.by_state[SandboxState.DELETED])
        choices.append(
            [*unplaced, set() if node is None else tables.placed.by_node.get(node.id, set())]
        )
    fewest = min(choices, key=lambda groups: sum(map(len, groups)), default=None)
    if fewest is None or sum(map(len, fewest)) > CANDIDATES_MAX:
        return None
    return set(chain.from_iterable(fewest))
