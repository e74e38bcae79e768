"""Finds values in texts, in all their spellings. A tenant chooses both, so only jobs use this."""

import bisect
import functools
import json
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, Self

from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.jobs import Form, form_of

#: Each line of a secret is also redacted on its own if it has at least this length, because a
#: terminal changes line endings.
_LINE_BYTES_MIN: Final = 8
_REDACTED: Final = b"***"
#: What a terminal does not show (ECMA-48): control sequences, links and titles, other escape
#: sequences, and characters that a backspace overwrites.
_INVISIBLE: Final = re.compile(
    rb"\x1b(?:\[[0-?]*+[ -/]*+[@-~]|\][^\0\a\x1b]*+(?:\a|\x1b\\)|[ -/]*+[0-~])|[ -~]\x08|[\x0e\x0f]"
)
#: Where a source has truncated a text: in a value that `names.shorten` has quoted, or at its end.
_TRUNCATION_MARK: Final = re.compile(r"""['"]…(?= \(\d)|(?<!…)(?:…)++\Z""".encode())
#: The spellings of a value with short lines take this many times its memory.
_SPELLINGS_FACTOR: Final = 32
#: A long text is compared only if this much of it matches.
_HEAD_BYTES: Final = 16
#: The sets of values whose spellings a worker keeps.
_CACHED_MAX: Final = 8


def _spellings(value: str) -> set[bytes]:
    """Return the forms that a value can have when a text arrives."""
    forms = {
        value,
        json.dumps(value)[1:-1],  # marks, and the output of agents
        json.dumps(value, ensure_ascii=False)[1:-1],
        "'".join(
            repr(it)[1:-1] for it in value.split("'")
        ),  # error messages, in either kind of quotes
        repr(f'"{value}')[2:-1],
        value.replace("'", "'\"'\"'"),  # quoted for a shell
        " ".join(value.split()),  # split by a shell, in output and in arguments
        "\0".join(value.split()),
    }
    lines = {it for it in value.encode().splitlines() if len(it) >= _LINE_BYTES_MIN}
    return {it.encode() for it in forms if it} | lines


class _Spellings(NamedTuple):
    by_size: dict[int, set[bytes]]
    #: Sorted.
    forwards: list[bytes]
    #: Each one reversed, and then sorted.
    backwards: list[bytes]


#: The start and the end of a part to hide, and what replaces it.
_Span = tuple[int, int, bytes]


class HiddenValues:
    """An immutable set of values to hide. Methods raise like `check_allowance`."""

    def __init__(self, values: frozenset[str] = frozenset()) -> None:
        self.values = values
        self._spellings: _Spellings | None = None

    def _spell(self) -> _Spellings:
        if self._spellings is None:
            check_allowance(_SPELLINGS_FACTOR * sum(map(len, self.values)))
            by_size: dict[int, set[bytes]] = {}
            for value in self.values:
                check_allowance()
                for each in _spellings(value):
                    by_size.setdefault(len(each), set()).add(each)
            forwards = sorted(it for group in by_size.values() for it in group)
            self._spellings = _Spellings(by_size, forwards, sorted(it[::-1] for it in forwards))
        return self._spellings

    def words(self, words: list[str]) -> list[str]:
        """Redact a list as one text, because a value can be split over several items."""
        if not self.values:
            return words
        hidden = self._text(text := "\0".join(words))
        return words if hidden == text else hidden.split("\0")

    def _text(self, text: str) -> str:
        data = text.encode()
        check_allowance(len(data))
        cuts = [it.start() for it in _TRUNCATION_MARK.finditer(data)] if "…" in text else []
        return self.data(data, cuts=cuts).decode(errors="replace")

    def data(self, data: bytes, *, lacks_begin: bool = False, cuts: Sequence[int] = ()) -> bytes:
        """Return the redacted data.

        Partial values are removed too: at a truncated beginning, and before the ascending
        offsets in `cuts`. If escape sequences split a value, as the colours of grep do, the
        result has none.
        """
        if not self.values:
            return data
        check_allowance(2 * len(data))  # nothing can interrupt a regular expression
        # Find everything before replacing anything, because one value can contain another.
        spans = self._spans(data, lacks_begin, cuts)
        if (plain := _INVISIBLE.sub(b"", data)) != data:
            move = _plain_offsets(data if spans or cuts else b"")
            known = [(move(first), move(last), new) for first, last, new in spans]
            found = self._spans(plain, lacks_begin, [*map(move, cuts)])
            if any(new or last - first > 1 for first, last, new in set(found).difference(known)):
                return _replace(plain, known + found)
        return _replace(data, spans)

    def _spans(self, data: bytes, lacks_begin: bool, cuts: Sequence[int]) -> list[_Span]:
        spellings = self._spell()
        size_max = max(spellings.by_size, default=0)
        spans = [(first, last, _REDACTED) for first, last in self._find(data)]
        if lacks_begin and (size := _overlap(data[:size_max][::-1], spellings.backwards)):
            spans.append((0, size, b""))
        first = 0
        for cut in cuts:  # a partial value cannot start before that of the previous cut
            first = cut - _overlap(data[max(first, cut - size_max) : cut], spellings.forwards)
            spans.append((first, cut, b""))
        return spans

    def _find(self, data: bytes) -> Iterator[tuple[int, int]]:
        for size, group in self._spell().by_size.items():
            check_allowance()
            starts = range(len(data) - size + 1)
            # A short text has fewer positions than a value with many lines has spellings.
            is_short = len(starts) < len(group)
            for value in group & {data[it : it + size] for it in starts} if is_short else group:
                check_allowance()
                yield from _occurrences(data, value)


def _occurrences(data: bytes, value: bytes) -> Iterator[tuple[int, int]]:
    """Yield ranges that cover all occurrences of a value, also those that overlap each other."""
    size = len(value)
    first = data.find(value)
    while first >= 0:
        check_allowance()
        end = first + size
        following = data.find(value, first + 1)
        if first < following < end:
            # The text is periodic here. Skip many periods at once: each byte may start a match.
            period = following - first
            count = size // period
            while count:
                check_allowance()
                if data.startswith(value[-count * period :], end):
                    end += count * period
                else:
                    count //= 2
            following = data.find(value, end - size + 1)
        yield first, end
        first = following


def _replace(data: bytes, spans: list[_Span]) -> bytes:
    """Replace the spans. Whole values that overlap share one replacement."""
    parts = list[bytes]()
    end = whole_end = 0
    for first, last, new in sorted(spans):
        if first > end:
            parts.append(data[end:first])
        if new and first < last:
            if first >= whole_end:
                parts.append(new)
            whole_end = max(whole_end, last)
        end = max(end, last)
    return b"".join((*parts, data[end:]))


def _plain_offsets(data: bytes) -> Callable[[int], int]:
    """Return a function that maps an offset in the data to the offset in its visible part."""
    starts = [0]
    ends = [0]
    removed = [0]
    for match in _INVISIBLE.finditer(data):
        check_allowance()
        starts.append(match.start())
        ends.append(match.end())
        removed.append(removed[-1] + ends[-1] - starts[-1])

    def move(offset: int) -> int:
        check_allowance()
        at = bisect.bisect_right(starts, offset) - 1
        return max(offset, ends[at]) - removed[at]

    return move


def _overlap(data: bytes, values: list[bytes]) -> int:
    """Return the size of the longest end of the data with which one of the sorted values begins."""

    def is_prefix(part: bytes) -> bool:
        at = bisect.bisect_left(values, part)
        return at < len(values) and values[at].startswith(part)

    for start in range(len(data)):
        check_allowance()
        if is_prefix(data[start : start + _HEAD_BYTES]) and is_prefix(data[start:]):
            return len(data) - start
    return 0


_cached: Final = functools.lru_cache(_CACHED_MAX)(HiddenValues)


@form_of(HiddenValues)
class _HiddenValuesForm(Form):
    values: frozenset[str]

    @classmethod
    def of(cls, hidden: HiddenValues) -> Self:
        return cls(hidden.values)

    def build(self) -> HiddenValues:
        return _cached(self.values)
