"""Recordings in the catalogue. Each version of a recording is an image (docs/adr/0155).

The first line in the `details` of a version's row names the other versions whose responses it
contains. Each further line describes requests that were not recorded. A version that no other
version contains is a *head*, and the recording is the union of its heads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from prism_contract.downloads import parse_version
from prism_control.state.objects import Kind, SavedRow


def by_recording(rows: Iterable[SavedRow]) -> dict[tuple[str, str], list[SavedRow]]:
    """Return the versions among some rows, the oldest first, by the owner and the recording."""
    grouped: dict[tuple[str, str], list[SavedRow]] = {}
    for row in rows:
        if row.kind is Kind.RECORDING and row.is_named:
            grouped.setdefault((row.owner, parse_version(row.name)[0]), []).append(row)
    for versions in grouped.values():
        versions.sort(key=lambda row: (parse_version(row.name)[1], row.name))
    return grouped


def contains(row: SavedRow, other: SavedRow) -> bool:
    """Return whether the version `row` contains all responses of the version `other`."""
    return _tag(other) in row.details.partition(b"\n")[0].split()


def not_recorded(row: SavedRow) -> list[str]:
    """Return the descriptions of the requests that a version did not keep."""
    return row.details.decode().split("\n")[1:]


def details_for(bases: Sequence[SavedRow], versions: Iterable[SavedRow]) -> bytes:
    """Return the first line of `details` for a new version that contains the `bases`."""
    contained = (row for row in versions if row in bases or any(contains(it, row) for it in bases))
    return b" ".join(map(_tag, contained))


def heads(versions: Sequence[SavedRow]) -> list[SavedRow]:
    """Return the versions that no other of these versions contains."""
    return [row for row in versions if not any(contains(other, row) for other in versions)]


def superseded(
    versions: Sequence[SavedRow],
    copies: Callable[[SavedRow], int],
    is_stored: Callable[[SavedRow], bool],
) -> list[SavedRow]:
    """Return the versions that are contained in another version which is at least as durable.

    Args:
        versions: All versions of a recording.
        copies: Returns the number of a version's copies that will stay.
        is_stored: Returns whether an object store has a version. Replicas on nodes never replace a
            stored version.
    """
    return [
        row
        for row in versions
        if any(
            contains(other, row)
            and copies(other) >= max(1, min(copies(row), other.copies))
            and (is_stored(other) or not is_stored(row))
            for other in versions
        )
    ]


def contained_names(row: SavedRow) -> list[str]:
    """Return the names of the versions that a version contains; none for other objects."""
    tags = row.details.partition(b"\n")[0].split() if row.kind is Kind.RECORDING else ()
    return [f"{row.name.rpartition(':')[0]}:{tag.decode()}" for tag in tags]


def _tag(row: SavedRow) -> bytes:
    return row.name.rpartition(":")[2].encode()
