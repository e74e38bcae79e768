"""Compares two texts line by line, in a time that grows only with their length.

`difflib` has no such limit: a sandbox could write files that keep it busy for hours. Here, lines
that are unique in both texts divide them into parts, as in "patience diff". Myers' algorithm
compares the parts, until it has used up its steps. From then on, a part is replaced as a whole. The
result is always right, but then longer than necessary.
"""

import bisect
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from prism_agent.data.workers.allowance import check_allowance

#: The base budget of a comparison. It is enough for about 600 changed lines in one part, and takes
#: about 0.1 s.
_STEPS: Final = 200_000
#: Added to the budget for each line of both versions, so the time is linear in their length.
_STEPS_PER_LINE: Final = 4
#: Equal lines around each change.
_CONTEXT: Final = 3

_Lines = Sequence[bytes]


class _Edit(NamedTuple):
    """A range of old lines, and the range of new lines that replaces it."""

    old_start: int
    old_end: int
    new_start: int
    new_end: int


def split_lines(text: bytes) -> list[bytes]:
    """Return the lines of a text with their ends. As for git, only a line feed ends a line."""
    *whole, rest = text.split(b"\n")
    return [line + b"\n" for line in whole] + ([rest] if rest else [])


def hunks(old: _Lines, new: _Lines) -> Iterator[bytes]:
    """Yield the hunks of a unified diff."""
    group: list[_Edit] = []
    for edit in _edits(old, new):
        if group and edit.old_start - group[-1].old_end > 2 * _CONTEXT:
            yield _hunk(old, new, group)
            group = []
        group.append(edit)
    if group:
        yield _hunk(old, new, group)


def _hunk(old: _Lines, new: _Lines, edits: Sequence[_Edit]) -> bytes:
    def add(sign: bytes, lines: _Lines) -> None:
        if lines:
            parts.append(sign + sign.join(lines))
            if not lines[-1].endswith(b"\n"):
                parts.append(b"\n\\ No newline at end of file\n")

    first = edits[0]
    last = edits[-1]
    before = min(_CONTEXT, first.old_start)
    after = min(_CONTEXT, len(old) - last.old_end)
    old_range = _range(first.old_start - before, last.old_end + after)
    new_range = _range(first.new_start - before, last.new_end + after)
    parts = [b"@@ -%s +%s @@\n" % (old_range, new_range)]
    position = first.old_start - before
    for edit in edits:
        add(b" ", old[position : edit.old_start])
        add(b"-", old[edit.old_start : edit.old_end])
        add(b"+", new[edit.new_start : edit.new_end])
        position = edit.old_end
    add(b" ", old[position : position + after])
    return b"".join(parts)


def _range(start: int, end: int) -> bytes:
    if end == start + 1:
        return b"%d" % end
    first = start + 1 if end > start else start  # an empty range names the line before it
    return b"%d,%d" % (first, end - start)


def _edits(old: _Lines, new: _Lines) -> Iterator[_Edit]:
    whole = _trimmed(old, new, _Edit(0, len(old), 0, len(new)))
    search = _Search(_STEPS + _STEPS_PER_LINE * (len(old) + len(new)))
    x = whole.old_start
    y = whole.new_start
    for old_end, new_end in (*_anchors(old, new, whole), (whole.old_end, whole.new_end)):
        if x < old_end or y < new_end:
            x, old_stop, y, new_stop = _trimmed(old, new, _Edit(x, old_end, y, new_end))
            pairs = search.common(old[x:old_stop], new[y:new_stop])
            for i, j in (*[(x + i, y + j) for i, j in pairs], (old_stop, new_stop)):
                if x < i or y < j:
                    yield _Edit(x, i, y, j)
                x = i + 1
                y = j + 1
        x = old_end + 1
        y = new_end + 1


def _trimmed(old: _Lines, new: _Lines, part: _Edit) -> _Edit:
    """Return a part without the equal lines at its ends."""
    x, old_end, y, new_end = part
    while x < old_end and y < new_end and old[x] == new[y]:
        x += 1
        y += 1
    while x < old_end and y < new_end and old[old_end - 1] == new[new_end - 1]:
        old_end -= 1
        new_end -= 1
    return _Edit(x, old_end, y, new_end)


def _anchors(old: _Lines, new: _Lines, part: _Edit) -> list[tuple[int, int]]:
    """Return the positions of the longest common subsequence of lines unique on both sides."""
    if part.old_start == part.old_end:
        return []
    before = old[part.old_start : part.old_end]
    after = new[part.new_start : part.new_end]
    in_old = Counter(before)
    in_new = Counter(after)
    places = {it: j for j, it in enumerate(after, part.new_start) if in_new[it] == 1 == in_old[it]}
    pairs = [(i, places[it]) for i, it in enumerate(before, part.old_start) if it in places]
    #: `ends[k]` is the last pair of the best increasing subsequence of length k + 1.
    ends = list[tuple[int, int]]()
    #: By the old line of a pair: the pair before it in its subsequence.
    previous = dict[int, tuple[int, int] | None]()
    for pair in pairs:
        length = bisect.bisect(ends, pair[1], key=lambda each: each[1])
        previous[pair[0]] = ends[length - 1] if length else None
        ends[length : length + 1] = [pair]
    sequence = ends[-1:]
    while sequence and (earlier := previous[sequence[-1][0]]) is not None:
        sequence.append(earlier)
    return sequence[::-1]


class _Search:
    """Myers' algorithm ("An O(ND) Difference Algorithm", 1986), with a total budget of steps."""

    def __init__(self, steps: int) -> None:
        self._steps = steps

    def common(self, old: _Lines, new: _Lines) -> list[tuple[int, int]]:
        """Return the positions of the lines that stay; none if the steps are used up."""
        #: For each number of edits, a row with the furthest position in `old` on each diagonal.
        rows: list[list[int]] = [[-1]]
        while old and new:
            check_allowance()
            row = list[int]()
            edits = len(rows) - 1
            for number in range(edits + 1):
                x = start = _step(rows[-1], edits, number)[0]
                y = x + edits - 2 * number
                while x < len(old) and y < len(new) and old[x] == new[y]:
                    x += 1
                    y += 1
                row.append(x)
                if x >= len(old) and y >= len(new):
                    return _backtrack([*rows, row], number)
                self._steps -= 1 + x - start
                if self._steps < 0:
                    return []
            rows.append(row)
        return []


def _step(earlier: list[int], edits: int, number: int) -> tuple[int, int]:
    """Return the furthest position on a diagonal after one more edit, and the previous diagonal."""
    if not edits:
        return 0, 0
    if number == 0 or (number < edits and earlier[number - 1] < earlier[number]):
        return earlier[number], number
    return earlier[number - 1] + 1, number - 1


def _backtrack(rows: list[list[int]], number: int) -> list[tuple[int, int]]:
    pairs = list[tuple[int, int]]()
    for edits in reversed(range(len(rows) - 1)):
        start, came_from = _step(rows[edits], edits, number)
        shift = edits - 2 * number
        pairs += ((x, x + shift) for x in reversed(range(start, rows[edits + 1][number])))
        number = came_from
    return pairs[::-1]
