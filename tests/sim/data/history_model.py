"""What the client of a sandbox with a history may see. Each command writes one new file.

The model knows only the answers to calls, and nothing about how steps are stored.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import NoReturn

from prism.history.v1 import history_pb2

from tests.sim.data.model import Files, ViolationError


@dataclass(eq=False)
class State:
    """The files of a sandbox from some step on. A restore does not tell its `step`."""

    files: Files
    step: int | None = None
    command: str = ""


class History:
    """Takes what a client sees of one sandbox, and raises a ViolationError if that is impossible.

    The client runs one command or restore at a time, and lists the files before each.
    """

    def __init__(self, name: str) -> None:
        self.name, self.id = name, ""
        #: The states that no recovery has undone, the oldest first. Empty: it has never run.
        self.states: list[State] = []
        #: The states that a sync has acknowledged.
        self.synced: list[State] = []
        #: The number of recoveries that errors have reported.
        self.recoveries = 0
        #: The result of a restore, until the client lists the files; and whether it has succeeded.
        self._restore: State | None = None
        self._is_restored = False

    @property
    def has_failed_restore(self) -> bool:
        """Whether the last call was a restore that may have got the error of a recovery."""
        return self._restore is not None and not self._is_restored

    def _fail(self, invariant: str, text: object) -> NoReturn:
        raise ViolationError(f"{invariant}: {self.name} {text}")

    def _until(self, step: int) -> list[State]:
        """Return the states that can have begun at a step or before it."""
        for index, state in enumerate(self.states):
            if state.step is not None and state.step >= step:
                return self.states[: index + (state.step == step)]
        return [*self.states]

    def _at(self, step: int) -> list[State]:
        """Return the states that a step can have."""
        states = self._until(step)
        return states[max(index for index, it in enumerate(states) if it.step is not None) :]

    def _check_synced(self, text: str) -> None:
        if lost := [sorted(each.files) for each in self.synced if each not in self.states]:
            self._fail("a synced step is lost", f"{text}, and has lost {lost[-1]}")

    def saw(self, files: Files) -> None:
        """Record the files that a call without an error has listed."""
        self.states = self.states or [State(files, 0)]
        restore, self._restore = self._restore, None
        if restore and (self._is_restored or files == restore.files != self.states[-1].files):
            self.states.append(restore)
        if files != (expected := self.states[-1].files):
            self._fail("wrong files", f"has {sorted(files)}, and not {sorted(expected)}")

    def recovered(self, count: int, steps: Sequence[int], files: Files, *, keeps_all: bool) -> None:
        """Record a SandboxRestoredError, and the files after it."""
        if count <= self.recoveries and self.states[-1].command:
            self._fail("a recovery is reported again after a command", steps)
        missed = steps[min(self.recoveries - count, -1) :]
        self.recoveries, self.states = count, self.states or [State(files, 0)]
        before, step = self.states[-1], min(missed)
        possible, self.states = self._at(step), self._until(step)
        if self._restore and possible[-1].step != missed[-1]:
            possible.append(self._restore)
            self.states.append(self._restore)
        self._restore = None
        if not (matches := [each for each in possible if each.files == files]):
            text = f"has {sorted(files)} at step {missed}, and not {sorted(possible[-1].files)}"
            self._fail("the files are not those of the step in the error", text)
        del self.states[self.states.index(matches[-1]) + 1 :]
        self._check_synced(f"is back at step {step}")
        if keeps_all and before not in self.states:
            self._fail("a drain loses files", f"is back at step {step}")
        if self.states[-1].step != missed[-1]:
            self.states.append(State(files, missed[-1]))

    def wrote(self, step: int, file: str) -> None:
        """Record the answer of a command."""
        if step <= max(each.step or 0 for each in self.states):
            self._fail("a step number repeats", f"{file} has {step}")
        self.states.append(State(self.states[-1].files | {file}, step, file))

    def restored(self, files: Files, *, is_certain: bool) -> None:
        """Record a restore. After an error, it is not certain."""
        self._restore, self._is_restored = State(files), is_certain

    def disk_destroyed(self) -> None:
        """Record that the steps after the last sync may be missing from the history."""
        for state in takewhile(lambda each: each not in self.synced, reversed(self.states)):
            state.command = ""

    def acknowledged(self, state: State) -> None:
        """Record a successful sync that began in a state."""
        self.synced.append(state)
        self._check_synced("has gone back during a sync")

    def check_list(self, steps: Sequence[history_pb2.Step], expected: Sequence[State]) -> None:
        """Check listed steps, which must have the commands of some states."""
        numbers = [each.number for each in steps]
        if numbers != sorted(set(numbers)):
            self._fail("a step number repeats", numbers)
        listed = {each.number: "".join(each.argv) for each in steps}
        for state in expected:
            if state.command and listed.get(state.step) != state.command:
                self._fail("a step is not listed", f"{state.step} {state.command} in {listed}")

    def check_step(self, step: history_pb2.Step, state: State, files: Files) -> None:
        """Check the files of a sandbox that has started from the step of a state."""
        if not (state.files <= files if step.overlaps else state.files == files):
            self._fail("wrong files", f"has {sorted(files)} after step {step.number}")
