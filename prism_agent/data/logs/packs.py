"""What the writer of a log knows about its packs, and which steps wait for them.

A pack is *confirmed* when a segment says that all replicas have it. A step that needs an
unconfirmed pack is *held*, like the later steps of its stream: only the writer shows it. So a
segment never waits for a pack, and yet a replica that lacks a pack of one of its steps is damaged.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from prism_agent.data.logs.segment import FIRST_PACK, Footer, PackEvent

#: What a held step needs: more segments than any log has.
NEVER: Final = FIRST_PACK
#: Packs that one segment confirms, so that its footer stays small. The next one confirms the rest.
_CONFIRMED_MAX: Final = 4096


@dataclass(slots=True)
class _Hold:
    """A step that needed unconfirmed packs when it was appended."""

    stream: str
    step: int
    #: Those that are still unconfirmed.
    packs: frozenset[int]
    #: The number of segments that confirm all of them.
    segments: int = NEVER


class PackTable:
    """The packs of one log. One thread at a time may change it, while others read it."""

    def __init__(self, footers: Iterable[Footer]) -> None:
        events = [it for footer in footers for it in footer.packs]
        #: By number: the size of each pack. Each change replaces the dict, for the readers.
        self.confirmed = {it.number: it.size for it in events if it.is_confirmed}
        self.unconfirmed = {it.number: it.size for it in events if it.number not in self.confirmed}
        #: The unconfirmed packs that all replicas have. Any thread may replace it.
        self.arrived = frozenset[int]()
        #: The packs that no footer lists yet.
        self._unlisted: list[int] = []
        #: The holds that still wait for packs, and all holds by stream. The oldest is first.
        self._waiting: list[_Hold] = []
        self._holds: dict[str, list[_Hold]] = {}

    def add(self, sizes: dict[int, int]) -> None:
        """Add new packs."""
        self.unconfirmed = self.unconfirmed | sizes
        self._unlisted += sizes

    def hold(self, stream: str, step: int, files: Iterable[int]) -> None:
        """Hold a step, if some of the files that it needs are unconfirmed packs."""
        if packs := frozenset(it for it in files if it in self.unconfirmed):
            hold = _Hold(stream, step, packs)
            self._holds.setdefault(stream, []).append(hold)
            self._waiting.append(hold)

    def segments_for(self, stream: str, step: int) -> int:
        """Return how many segments confirm the packs of a stream up to a step, or `NEVER`."""
        holds = self._holds.get(stream, ())
        return max((it.segments for it in holds if it.step <= step), default=0)

    def first_held(self, stream: str, segments: int) -> int | None:
        """Return the first step of a stream that is held on a replica with so many segments."""
        return next((it.step for it in self._holds.get(stream, ()) if it.segments > segments), None)

    def held(self, confirming: frozenset[int] = frozenset()) -> dict[str, int]:
        """Return `Footer.held` for a segment that confirms some more packs."""
        return {it.stream: it.step for it in reversed(self._waiting) if it.packs - confirming}

    def awaited(self) -> list[set[int]]:
        """Return the packs that each stream waits for."""
        by_stream: dict[str, set[int]] = {}
        for each in self._waiting:
            by_stream.setdefault(each.stream, set()).update(each.packs)
        return [*by_stream.values()]

    @property
    def has_events(self) -> bool:
        """Whether `events` would return any."""
        return bool(self._unlisted) or not self.arrived.isdisjoint(self.unconfirmed)

    @property
    def can_release(self) -> bool:
        """Whether all packs of some held step have arrived."""
        return any(it.packs <= self.arrived for it in self._waiting)

    def events(self, segment: int) -> tuple[list[PackEvent], frozenset[int]]:
        """Return the events for the next footer, and the packs that they confirm."""
        arrived = frozenset(sorted(self.arrived.intersection(self.unconfirmed))[:_CONFIRMED_MAX])
        numbers = sorted(arrived.union(self._unlisted))
        events = [PackEvent(it, self.unconfirmed[it], segment, it in arrived) for it in numbers]
        return events, arrived

    def sealed(self, segment: int, confirmed: frozenset[int]) -> None:
        """Record that a segment has the result of `events`."""
        self._unlisted = []
        if not confirmed:
            return
        self.confirmed = self.confirmed | {it: self.unconfirmed[it] for it in confirmed}
        self.unconfirmed = {key: it for key, it in self.unconfirmed.items() if key not in confirmed}
        for each in self._waiting:
            each.packs -= confirmed
            if not each.packs:
                each.segments = segment + 1
        self._waiting = [it for it in self._waiting if it.packs]
