"""Decides what `.ci/run` runs in its time. It reads no clock and starts no process itself.

All times are minutes. An estimate is for the reference machine of `durations.toml`.
docs/testing.md describes the order and the rotation.

The date decides what is due: a position from the commit could miss a test forever, and a counter
would need storage. A hash of its name gives each file its day, so new files move no file past its
turn.

The run measures the machine's speed with its fixed steps, and plans again after each step. It
starts a step only if that should end by minute 44.5, and interrupts it at minute 48.5. Such a step
counts as left out, unless it shows a failure or has been silent for four minutes. A step that takes
three times its usual time and four more minutes fails as a hang.

The change begins after `--base` or `CI_BASE`; else where the branch has left `origin/main`; else at
`HEAD`, if changes are not committed; else at the newest commit that is 12 hours older than `HEAD`.
It selects changed test files first. Then it selects the tests that import or name a changed file or
guard one of its promises, those whose paths share a word with it, and the kinds with its path.
"""

import shlex
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from tests.kinds import FAILURE, Kind, Short

PASSED: Final = "passed"
FAILED: Final = "FAILED"
TIMED_OUT: Final = "TIMED OUT"
#: The step was still working, and had found no failure, when the time was over.
CUT: Final = "cut"

#: The time of a whole run, with the installation.
BUDGET: Final = 50
#: Steps are stopped at this time, which leaves them a minute to clean up.
DEADLINE: Final = BUDGET - 1.5
#: A step hangs if it has printed nothing for so long at the deadline. Each step is planned to end
#: that much earlier, so the deadline cannot hide a hang.
SILENCE: Final = 4
#: Each slow test file and each short form is due on one of so many days.
CYCLE_DAYS: Final = 21
#: The processes that run test files on the reference machine.
_WORKERS: Final = 3
#: For the start of pytest and its workers.
_START: Final = 0.4
#: The longest step of files. The error of a longer estimate could reach the deadline.
_FILES_MAX: Final = 10


class Step(NamedTuple):
    """One call of make."""

    target: str
    #: The estimate.
    minutes: float
    #: Only against a hang.
    minutes_max: float
    variables: tuple[str, ...] = ()
    #: Matches the output after a failure.
    failure: str = FAILURE
    #: Whether it is the short form of a kind.
    is_short: bool = False
    #: Whether its time depends only on the speed of the machine, and not on downloads or waits.
    shows_speed: bool = False

    @property
    def command(self) -> str:
        """The command that repeats it."""
        return shlex.join(("make", self.target, *self.variables))


#: `make test` comes before `install-dev`, because it must not need those packages.
ALWAYS: Final = (
    Step("test", 4.5, 20, shows_speed=True),
    Step("install-dev", 1.5, 15),
    Step("lint", 2, 15, shows_speed=True),
    Step("newcomer", 4.5, 20),
    Step("prepare", 2, 15),
    Step("compatibility", 5, 30),
)
#: The estimate for what `.ci/run` installs before the first step.
INSTALLATION: Final = 2.5


class Item(NamedTuple):
    """A slow test file or the short form of a kind, which runs if there is time."""

    name: str
    #: The estimate. That of a file is the time in one worker.
    minutes: float
    #: None for a file.
    kind: Kind | None = None
    #: Why it has its place in the queue: "due", "each run", "changed" or "rotation".
    why: str = "rotation"


class Outcome(NamedTuple):
    """How a step has ended."""

    result: str
    minutes: float
    remarks: tuple[str, ...] = ()


def queue(
    files: Mapping[str, float],
    kinds: Sequence[Kind],
    selected: Sequence[str],
    day: int,
    seed: int,
) -> list[Item]:
    """Return all items, the most important first.

    First come those that are due, then those of each run, then the selected ones, and then those
    of the other days, beginning with a day that the seed chooses.

    Args:
        files: The seconds of each slow test file.
        kinds: The table. Only kinds with a short form become items.
        selected: The names that the changed paths select, the most directly selected first.
        day: The number of the day, as in `date.toordinal`.
        seed: Any number.
    """
    days: list[list[Item]] = [[] for _ in range(CYCLE_DAYS)]
    shorts = [
        Item(each.target, each.short.minutes, each)
        for each in kinds
        if isinstance(each.short, Short)
    ]
    for index, item in enumerate(shorts):
        days[index % CYCLE_DAYS].append(item)
    for name, seconds in sorted(files.items()):
        # The day depends only on the name, so a new file cannot move another past its turn.
        days[zlib.crc32(name.encode()) % CYCLE_DAYS].append(Item(name, seconds / 60))
    first = seed % CYCLE_DAYS
    rest = {each.name: each for items in days[first:] + days[:first] for each in items}
    due = [rest.pop(each.name)._replace(why="due") for each in days[day % CYCLE_DAYS]]
    regular = [
        rest.pop(each.target)._replace(why="each run")
        for each in kinds
        if each.target in rest and isinstance(each.short, Short) and each.short.is_in_each_run
    ]
    changed = [rest.pop(name)._replace(why="changed") for name in selected if name in rest]
    return [*due, *regular, *changed, *rest.values()]


def estimate(items: Sequence[Item]) -> float:
    """Return the time of some items: the kinds in turn, and the files together, longest first."""
    workers = [0.0] * _WORKERS
    for minutes in sorted((each.minutes for each in items if not each.kind), reverse=True):
        workers[workers.index(min(workers))] += minutes
    files = _START + max(workers) if any(not each.kind for each in items) else 0
    return files + sum(each.minutes for each in items if each.kind)


def next_items(waiting: Sequence[Item], minutes: float) -> list[Item]:
    """Return the items of the next step: one kind, or files. Empty if nothing fits in the time."""
    chosen: list[Item] = []
    for item in waiting:
        if estimate([*chosen, item]) <= minutes:
            chosen.append(item)
    # It fits beside all that is due. Later, a step that takes too long could use up its time.
    if regular := [each for each in chosen if each.why == "each run"]:
        return regular[:1]
    if chosen and chosen[0].kind:
        return chosen[:1]
    files = [each for each in chosen if not each.kind]
    while len(files) > 1 and estimate(files) > max(_FILES_MAX, estimate(files[:1])):
        files.pop()
    return files


def step_of(items: Sequence[Item], seed: int, slowness: float = 1) -> Step:
    """Return the step that runs the short form of a kind, or some files."""
    minutes = estimate(items)
    minutes_max = 3 * minutes * slowness + SILENCE
    kind = items[0].kind
    if kind and isinstance(kind.short, Short):
        sample = kind.short.sample(seed)
        return Step(kind.target, minutes, minutes_max, sample, kind.short.failure, is_short=True)
    names = " ".join(each.name for each in items)
    return Step("test-full", minutes, minutes_max, (f"TESTS={names}",))


class Run:
    """One run of CI.

    Args:
        clock: Returns the time since the start of `.ci/run`.
        execute: Runs a step. If the second argument is not None, it stops the step after that time.
    """

    def __init__(
        self, clock: Callable[[], float], execute: Callable[[Step, float | None], Outcome]
    ) -> None:
        self._clock = clock
        self._execute = execute
        #: The steps that have run, each with its items.
        self.done: list[tuple[Step, Outcome, Sequence[Item]]] = []
        #: The names of all that has not run to its end, by the reason.
        self.left_out: dict[str, list[str]] = {}

    @property
    def has_failed(self) -> bool:
        """Whether a step has failed or hung."""
        return any(outcome.result in (FAILED, TIMED_OUT) for _, outcome, _ in self.done)

    @property
    def slowness(self) -> float:
        """How many times as long as the reference machine this one takes.

        It is at least 1, because a fast machine does not shorten the waits of tests.
        """
        times = [(it.minutes, step.minutes) for step, it, _ in self.done if step.shows_speed]
        if not times:
            return 1
        return max(1, sum(took for took, _ in times) / sum(usual for _, usual in times))

    def leave_out(self, name: str, reason: str) -> None:
        """Record that something has not run."""
        self.left_out.setdefault(reason, []).append(name)

    def run_always(self, steps: Sequence[Step]) -> None:
        """Run the steps that the deadline does not stop, until one fails."""
        for step in steps:
            if self.has_failed:
                self.leave_out(step.target, "an earlier step has failed")
            else:
                self.done.append((step, self._execute(step, None), ()))

    def fill(self, items: Sequence[Item], seed: int) -> None:
        """Run as many items as the time allows. After each step, it plans again."""
        waiting = []
        for item in items:
            if reason := item.kind and item.kind.missing():
                self.leave_out(item.name, reason)
            else:
                waiting.append(item)
        while chosen := next_items(waiting, (DEADLINE - SILENCE - self._clock()) / self.slowness):
            step = step_of(chosen, seed, self.slowness)
            outcome = self._execute(step, DEADLINE - self._clock())
            self.done.append((step, outcome, chosen))
            for item in chosen:
                waiting.remove(item)
                if outcome.result == CUT:
                    self.leave_out(item.name, "stopped at the deadline, without a failure so far")
        reasons = {
            "due": "no time, although due today",
            "each run": "no time on a machine this slow; they are due on other days",
            "changed": "no time, although the change selects them",
            "rotation": "no time; they are due on other days",
        }
        for item in waiting:
            self.leave_out(item.name, reasons[item.why])
