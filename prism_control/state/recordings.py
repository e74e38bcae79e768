"""Recordings in the catalogue. Each is some images: its versions (docs/adr/0155).

The first line in the `details` of a version's row names the other versions whose answers it has.
Each further line describes requests that it did not keep. A version that no other one contains is
a *head*, and the recording is the sum of its heads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from prism_contract.downloads import parse_version
from prism_control.state.catalogue import SavedRow


def by_recording(rows: Iterable[SavedRow]) -> dict[tuple[str, str], list[SavedRow]]:
    """Return the versions among some rows, the oldest first, by the owner and the recording."""
    found: dict[tuple[str, str], list[SavedRow]] = {}
    for row in rows:
        if name := parse_version(row.reference)[0]:
            found.setdefault((row.owner, name), []).append(row)
    for versions in found.values():
        versions.sort(key=lambda row: (parse_version(row.reference)[1], row.reference))
    return found


def contains(row: SavedRow, other: SavedRow) -> bool:
    """Return whether a version has all answers of another one."""
    return _tag(other) in row.details.partition(b"\n")[0].split()


def not_recorded(row: SavedRow) -> list[str]:
    """Return the descriptions of the requests that a version did not keep."""
    return row.details.decode().split("\n")[1:]


def details_for(bases: Sequence[SavedRow], versions: Iterable[SavedRow]) -> bytes:
    """Return the first line of `details` for a version with the answers of some others."""
    within = (row for row in versions if row in bases or any(contains(it, row) for it in bases))
    return b" ".join(map(_tag, within))


def heads(versions: Sequence[SavedRow]) -> list[SavedRow]:
    """Return those of some versions that none of them contains."""
    return [row for row in versions if not any(contains(other, row) for other in versions)]


def superseded(
    versions: Sequence[SavedRow],
    copies: Callable[[SavedRow], int],
    is_stored: Callable[[SavedRow], bool],
) -> list[SavedRow]:
    """Return the versions that can go, because one that contains them is as safe.

    Args:
        versions: All versions of a recording.
        copies: Returns the number of a version's copies that will stay.
        is_stored: Returns whether an object store has a version. No number of nodes replaces that.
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


def uncounted(references: Mapping[str, str], rows: Iterable[SavedRow]) -> set[str]:
    """Return the digests of the versions that a quota leaves out, because they soon go.

    All heads count. Users can give any image the name of a version, and then nothing replaces it.

    Args:
        references: The digests of a project's images, also of those without a row.
        rows: Its rows.
    """
    recordings = {name: versions for (_, name), versions in by_recording(rows).items()}
    counted = {row.id for versions in recordings.values() for row in heads(versions)}
    counted |= {it for name, it in references.items() if parse_version(name)[0] not in recordings}
    return set(references.values()) - counted


def _tag(row: SavedRow) -> bytes:
    return row.reference.rpartition(":")[2].encode()
