"""What clients may see of saved data: a name is a linearizable register, whose value is files."""

import math
from collections import defaultdict
from typing import NamedTuple, TypeAlias

from tests.rigs.linearizability import Kind, Operation

#: The files of an image, a snapshot or a sandbox. A name that means nothing has none.
Files: TypeAlias = frozenset[str]
NOTHING: Files = frozenset()


class ViolationError(AssertionError):
    """An invariant does not hold. The text before the first colon says which."""


class Span(NamedTuple):
    """The time of a call or a fault. A fault that goes on has no end."""

    begin: float
    end: float = math.inf

    def overlaps(self, other: "Span") -> bool:
        return self.begin <= other.end and other.begin <= self.end


class Model:
    """Takes the history of a cluster, and raises a ViolationError if that is impossible."""

    def __init__(self) -> None:
        self._names = defaultdict[str, list[Operation]](list)
        #: Writes that may have had their effect within their time: never, once, or again.
        self._possible = defaultdict[str, list[Operation]](list)
        self._values = {NOTHING: 0}
        #: The times in which calls may fail, and those in which a call can be served twice.
        self.faults: list[Span] = []
        self.elections: list[Span] = []
        #: By name: when a backup came back in which it can point to deleted data.
        self._doubtful: dict[str, float] = {}

    def _value(self, files: Files) -> int:
        return self._values.setdefault(files, len(self._values))

    def _write(self, files: Files, span: Span, if_free: bool) -> Operation:
        return Operation(Kind.CAS if if_free else Kind.WRITE, *span, self._value(files))

    def perhaps_bound(self, name: str, files: Files, span: Span, *, if_free: bool = False) -> None:
        """Record a save or a removal whose outcome is unknown."""
        self._possible[name].append(self._write(files, span, if_free))

    def bound(self, name: str, files: Files, span: Span, *, if_free: bool = False) -> None:
        """Record a save, or with NOTHING a removal."""
        self._names[name].append(self._write(files, span, if_free))
        if any(map(span.overlaps, self.elections)):
            self.perhaps_bound(name, files, span, if_free=if_free)
        if span.begin > self._doubtful.get(name, math.inf):
            del self._doubtful[name]
            self.faults.append(span)  # earlier creates may still wait for the deleted data

    def refused(self, name: str, files: Files, span: Span) -> None:
        """Record that a snapshot has found its name taken, or a removal has found it free."""
        if files:
            self._names[name].append(Operation(Kind.CAS, *span, 0, succeeded=False))
        else:
            self.found(name, NOTHING, span)
        if any(map(span.overlaps, self.elections)):
            self.perhaps_bound(name, files, span, if_free=bool(files))

    def found(self, name: str, files: Files, span: Span) -> None:
        """Record what a new sandbox has got for a name."""
        self._names[name].append(Operation(Kind.READ, *span, self._value(files)))

    def restored(self, lost: Span) -> None:
        """Record that the writes of some time are lost. Their names can have any earlier value."""
        for name in {*self._names, *self._possible}:
            writes = [it for it in self._names[name] if it.kind is not Kind.READ]
            writes += self._possible[name]
            if any(each.end >= lost.begin for each in writes):
                self._doubtful[name] = lost.end
                values = {0, *(each.value for each in writes)}
                self._possible[name] += (Operation(Kind.WRITE, *lost, it) for it in values)

    def check_read(self, sandbox: str, files: Files, expected: Files) -> None:
        """Check the files of a sandbox. No fault excuses wrong ones."""
        if files != expected:
            text = f"{sandbox} has {sorted(files)}, and not {sorted(expected)}"
            raise ViolationError(f"wrong files: {text}")

    def may_fail(self, span: Span, name: str = "") -> bool:
        """Return whether a fault explains the failure of a call, or of the start from a name."""
        return name in self._doubtful or any(map(span.overlaps, self.faults))

    def check_failure(self, what: str, span: Span, error: object, name: str = "") -> None:
        """Check that something which has failed `may_fail`."""
        if not self.may_fail(span, name):
            raise ViolationError(f"{what} fails without a fault: {name} {error}")

    def check_names(self) -> None:
        """Check that for each name, some order of its calls explains all answers."""
        values = [sorted(each) for each in self._values]
        for name, history in self._names.items():
            if not _has_order(history, self._possible[name]):
                calls = "".join(
                    f"\n  {it.begin:.3f} to {it.end:.3f} {it.kind.value} {values[it.value]}"
                    for it in history
                )
                raise ViolationError(f"a name is not linearizable: {name}{calls}")


def _has_order(history: list[Operation], possible: list[Operation]) -> bool:
    """Search as `is_linearizable` does, whose time doubles with each write that may be lost."""
    waiting = [(frozenset(range(len(history))), 0, -math.inf)]
    seen = set(waiting)
    while waiting:
        left, value, now = waiting.pop()
        if not left:
            return True
        latest = min(history[each].end for each in left)
        for number, call in (*((-1, it) for it in possible), *((it, history[it]) for it in left)):
            if call.begin <= latest and now <= call.end:
                state = left - {number}, call.apply(value), max(now, call.begin)
                if state[1] is not None and state not in seen:
                    seen.add(state)
                    waiting.append(state)
    return False
