"""Finds the sandboxes that a list or a watch shows, in the order in which they were created."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.specs import Spec

#: A page ends after it has read this number of rows. This takes some milliseconds, in which the
#: event loop is blocked.
ROWS_READ_MAX: Final = 1000
#: Searching in a block takes as long as reading this number of rows, and one row for each spec.
_BLOCK_COST: Final = 20
#: Number of sandboxes in a block.
_BLOCK_SIZE: Final = 1024
#: Rows are read in chunks of at least this size.
_CHUNK_MIN: Final = 64
#: Removed ids are deleted from the ordered list when they are more than half of it and more than
#: this number.
_HOLES_MIN: Final = 1024


class SandboxFilter(NamedTuple):
    """Which sandboxes a list or a watch shows. The default filter matches all.

    Attributes:
        project: Name of their project; None means any project.
        states: States in which they may be; empty means any state.
        node: Id or name of their node; empty means any node.
        labels: Labels that they must have.
        name_part: Text in their name, or at the beginning of their id.
    """

    project: str | None = None
    states: frozenset[SandboxState] = frozenset()
    node: str = ""
    labels: frozenset[tuple[str, str]] = frozenset()
    name_part: str = ""

    def matcher(self) -> Callable[[SandboxRow], bool] | None:
        """Return a function that says whether a sandbox matches; None if all do."""
        if self == ALL_SANDBOXES:
            return None
        project, states, node, labels, name_part = self
        last_spec: Spec | None = None
        has_labels = False

        def matches(row: SandboxRow) -> bool:
            nonlocal last_spec, has_labels
            if row.spec is not last_spec:
                # Neighbouring rows usually share their spec object.
                last_spec = row.spec
                has_labels = not labels or labels <= set(row.spec.labels)
            if not has_labels or (project is not None and row.project != project):
                return False
            if states and row.state not in states:
                return False
            if name_part and name_part not in row.name and not row.id.startswith(name_part):
                return False
            return not node or node in (row.node_id, row.node_name)

        return matches


ALL_SANDBOXES: Final = SandboxFilter()


class Block:
    """Names, ids, labels and projects of successive sandboxes, close together in memory.

    The rows of sandboxes are spread over the whole memory, so reading 100,000 of them takes a
    hundred times as long. A block is valid until the labels of one of its sandboxes change.

    Args:
        rows: The rows; None for sandboxes that were removed.
    """

    __slots__ = ("_kind_of", "_kinds", "_text")

    def __init__(self, rows: Iterable[SandboxRow | None]) -> None:
        lines: list[str] = []
        #: The number of each sandbox's kind, which is an index of `_kinds`.
        self._kind_of = array("H")
        #: The different projects and specs.
        self._kinds: list[tuple[str, Spec]] = []
        numbers: dict[tuple[str, int], int] = {}
        for row in rows:
            if row is None:
                lines.append("")
                self._kind_of.append(0)
                continue
            lines.append(f"{row.id} {row.name}")
            number = numbers.setdefault((row.project, id(row.spec)), len(numbers))
            if number == len(self._kinds):
                self._kinds.append((row.project, row.spec))
            self._kind_of.append(number)
        #: A line for each sandbox, with its id and its name.
        self._text = "\n".join(lines)

    def find(self, wanted: SandboxFilter) -> tuple[Sequence[int], int]:
        """Return the positions of all sandboxes that can match a filter, in order.

        The positions can include false positives. The second result is the number of specs that
        were read.
        """
        positions: Sequence[int] = range(len(self._kind_of))
        if wanted.name_part:
            positions = list(self._lines_with(wanted.name_part))
        if not positions or (wanted.project is None and not wanted.labels):
            return positions, 0
        kinds = {
            number
            for number, (project, spec) in enumerate(self._kinds)
            if wanted.project in (None, project)
            and (not wanted.labels or wanted.labels <= set(spec.labels))
        }
        if not kinds:
            positions = ()
        elif len(kinds) < len(self._kinds):
            positions = [position for position in positions if self._kind_of[position] in kinds]
        return positions, len(self._kinds)

    def _lines_with(self, part: str) -> Iterator[int]:
        if "\n" in part:
            # No name contains a line break, but it would match the separator of the lines.
            return
        text = self._text
        line = end = 0
        while (begin := text.find(part, end)) >= 0:
            line += text.count("\n", end, begin)
            yield line
            end = text.find("\n", begin)
            if end < 0:
                return


class CreationOrder:
    """The ids of all sandboxes, in the order of creation.

    Args:
        rows: The sandboxes by id, in the order of creation.
    """

    def __init__(self, rows: Mapping[str, SandboxRow]) -> None:
        self._rows = rows
        #: Creation revisions, ascending, and the ids at the same positions. Some ids may already be
        #: removed.
        self._revisions = array("q")
        self._ids: list[str] = []
        #: The blocks by number. A missing block is built when a search needs it.
        self._blocks: dict[int, Block] = {}

    def add(self, row: SandboxRow) -> None:
        """Add the newest sandbox."""
        self._revisions.append(row.create_revision)
        self._ids.append(row.id)
        if not len(self._ids) % _BLOCK_SIZE:
            # Build the block now, while its rows are still in the CPU cache.
            self._make_block(len(self._ids) // _BLOCK_SIZE - 1)

    def update(self, row: SandboxRow) -> None:
        """Record that the labels of a sandbox have changed."""
        position = bisect_left(self._revisions, row.create_revision)
        self._blocks.pop(position // _BLOCK_SIZE, None)

    def compact(self) -> None:
        """Forget the sandboxes that were removed, if they are many."""
        holes = len(self._ids) - len(self._rows)
        if holes > _HOLES_MIN and holes > len(self._rows):
            self._revisions = array("q", (row.create_revision for row in self._rows.values()))
            self._ids = list(self._rows)
            self._blocks.clear()

    def page(
        self, after: int, limit: int, wanted: SandboxFilter, *, newest_first: bool
    ) -> tuple[list[SandboxRow], int]:
        """Return up to `limit` rows created after revision `after`, and the start of the next page.

        With `newest_first` these are the rows created before that revision, or the last ones if it
        is 0, in the opposite order.

        The cost is limited. If the filter rejects many rows, a page can have fewer than `limit`, or
        none. The second result is 0 on the last page.
        """
        matches = wanted.matcher()
        tombstones = SandboxState.DELETED in wanted.states
        revisions = self._revisions
        if newest_first:
            position = bisect_left(revisions, after) if after else len(revisions)
        else:
            position = bisect_right(revisions, after)
        end = 0 if newest_first else len(revisions)
        page_rows: list[SandboxRow] = []
        cost = 0
        while position != end and cost < ROWS_READ_MAX:
            next_row = position - 1 if newest_first else position
            number = next_row // _BLOCK_SIZE
            candidates, block_cost = self._find(number, wanted)
            offset = bisect_left(candidates, position)
            if newest_first:
                candidates = candidates[:offset][::-1]
                position = number * _BLOCK_SIZE
            else:
                candidates = candidates[offset:]
                position = min((number + 1) * _BLOCK_SIZE, end)
            cost += block_cost + len(candidates)
            while candidates:
                size = max(limit + 1 - len(page_rows), _CHUNK_MIN)
                rows = self._read(candidates[:size], tombstones=tombstones)
                page_rows += rows if matches is None else filter(matches, rows)
                if len(page_rows) > limit:
                    return page_rows[:limit], page_rows[limit - 1].create_revision
                candidates = candidates[size:]
        if position == end:
            return page_rows, 0
        return page_rows, revisions[position if newest_first else position - 1]

    def _find(self, number: int, wanted: SandboxFilter) -> tuple[Sequence[int], int]:
        """Return the positions of the sandboxes in a block that can match a filter, in order.

        The second result is the cost of the search, in rows that could be read in this time.
        """
        begin = number * _BLOCK_SIZE
        end = (number + 1) * _BLOCK_SIZE
        is_complete = end <= len(self._ids)
        if not is_complete or not (wanted.labels or wanted.name_part or wanted.project is not None):
            return range(begin, min(end, len(self._ids))), 0
        block = self._blocks.get(number)
        cost = _BLOCK_COST
        if block is None:
            block = self._make_block(number)
            cost += _BLOCK_SIZE
        positions, specs = block.find(wanted)
        return [begin + position for position in positions], cost + specs

    def _make_block(self, number: int) -> Block:
        ids = self._ids[number * _BLOCK_SIZE : (number + 1) * _BLOCK_SIZE]
        block = self._blocks[number] = Block(map(self._rows.get, ids))
        return block

    def _read(self, positions: Sequence[int], *, tombstones: bool) -> list[SandboxRow]:
        get = self._rows.get
        deleted = SandboxState.DELETED
        revisions = map(self._revisions.__getitem__, positions)
        rows = map(get, map(self._ids.__getitem__, positions))
        return [
            row
            for revision, row in zip(revisions, rows, strict=True)
            if row is not None
            and row.create_revision == revision
            and (row.state is not deleted or tombstones)
        ]
