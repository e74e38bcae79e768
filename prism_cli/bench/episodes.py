"""Runs episodes as a training run does, and checks their files and rewards.

`bench/headlines.py` also runs this file with the SDK of other commits. So it imports only the SDK.
"""

import asyncio
import itertools
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from prism_client import (
    AsyncPrism,
    AsyncSandbox,
    PrismError,
    Result,
    SandboxRestoredError,
    Submission,
)
from prism_client.aio.options import SandboxOptions

GROUP_SIZE: Final = 8
#: The median, the 90th and the 99th percentile of 158 recorded episodes of a coding agent on
#: SWE-rebench (eunomia-bpf/agentcgroup).
_COMMANDS: Final = (42, 96, 150)
_PAUSE_S: Final = (3.3, 12, 28)
_OUTPUT_CHARACTERS: Final = (517, 3414, 10_352)
_DIRECTORY: Final = "/workspace/task"
_FIRST_LINE: Final = "task"
#: Without a pause, a cluster that refuses creates would get them in a busy loop.
_PAUSE_AFTER_ERROR_S: Final = 1.0
#: A grader is lost with its node. As in docs/guides/grading.md, another one does its work.
_GRADER_RETRIES: Final = 2


class Command(NamedTuple):
    """A shell command, and the time for which the model thinks before it."""

    pause_s: float
    text: str
    #: Whether to wait afterwards until its step is replicated.
    syncs: bool = False


class Script(NamedTuple):
    """The commands of an episode, with the file `log` and the reward that they must lead to."""

    commands: list[Command]
    log: str
    reward: int


def make_script(
    seed: int, number: int, time_scale: float, length: int | None = None, sync_every: int = 0
) -> Script:
    """Return the script of an episode. By default, its number of commands is random too."""
    source = random.Random(f"{seed}/{number}")  # noqa: S311
    reward, commands, lines = source.randrange(2), [], [_FIRST_LINE]
    for index in range(length or max(1, round(_draw(source, _COMMANDS)))):
        text = f"printf %{math.ceil(_draw(source, _OUTPUT_CHARACTERS))}s ."
        if index % 3 == 0:
            lines.append(f"episode {number} command {index} {'solves' if reward else 'fails'}")
            text += f"; echo {lines[-1]} >>log"
        syncs = bool(sync_every) and (index + 1) % sync_every == 0
        commands.append(Command(time_scale * _draw(source, _PAUSE_S), text, syncs))
    return Script(commands, "\n".join(lines) + "\n", reward)


def _draw(source: random.Random, percentiles: tuple[float, float, float]) -> float:
    """Return a random value, by linear interpolation between 0 and three percentiles."""
    ranges = list(itertools.pairwise((0, *percentiles, percentiles[-1])))
    return source.uniform(*source.choices(ranges, weights=(50, 40, 9, 1))[0])


async def make_task(prism: AsyncPrism, labels: Mapping[str, str], image: str = "host") -> str:
    """Return the name of a new snapshot from which episodes can start."""
    async with prism.create(image, labels=labels, history=0) as sandbox:
        command = f"mkdir -p {_DIRECTORY} && echo {_FIRST_LINE} >{_DIRECTORY}/log"
        await sandbox.exec(command, check=True)
        return str(await sandbox.snapshot(labels=labels))


@dataclass(slots=True)
class Tally:
    """The results of a period of time."""

    #: Number of episodes that have got a reward, also a wrong one.
    graded: int = 0
    #: Number of times that a sandbox was restored.
    restored: int = 0
    #: Number of graders that a fault of the cluster has ended, and that were replaced.
    regraded: int = 0
    #: The latencies of successful operations, by operation.
    latencies_s: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    #: Number of episodes that an error has ended, by reason.
    errors: Counter[str] = field(default_factory=Counter)
    #: The last message for each of these reasons.
    messages: dict[str, str] = field(default_factory=dict)
    #: A description of each wrong file, wrong reward, lost synced step and call that hangs.
    wrong: list[str] = field(default_factory=list)

    def add(self, other: "Tally") -> None:
        """Add the results of another period."""
        self.graded += other.graded
        self.restored += other.restored
        self.regraded += other.regraded
        self.errors += other.errors
        self.wrong += other.wrong
        for operation, values in other.latencies_s.items():
            self.latencies_s[operation] += values


class Episodes:
    """Runs episodes of one task.

    Args:
        prism: The client.
        task: The result of `make_task`.
        options: For the sandboxes of the model. Graders get only the labels.
        hang_s: An operation that takes longer counts as wrong. It is not cancelled.
    """

    def __init__(
        self, prism: AsyncPrism, task: str, options: SandboxOptions, hang_s: float | None = None
    ) -> None:
        self._prism, self._task, self._hang_s = prism, task, hang_s
        self._options: SandboxOptions = {**options, "snapshot": task}
        self._tally = Tally()

    def take_tally(self) -> Tally:
        """Return the results since the last call."""
        tally, self._tally = self._tally, Tally()
        return tally

    async def run(
        self, scripts: Iterable[Script], concurrency: int, seconds: float = math.inf
    ) -> None:
        """Start groups until the scripts or the time end, and wait for all started episodes."""
        remaining, slots = iter(scripts), asyncio.Semaphore(concurrency)
        deadline_s = time.monotonic() + seconds

        async def start(group: list[Script]) -> None:
            try:
                with self._timing("create", "a group"):
                    sandboxes = await self._prism.create_many(len(group), **self._options)
            except PrismError as error:
                self._count_error(error, "a group", len(group))
                await asyncio.sleep(_PAUSE_AFTER_ERROR_S)
                for _ in group:
                    slots.release()
                return
            for sandbox, script in zip(sandboxes, group, strict=True):
                episode = tasks.create_task(self._run_episode(sandbox, script))
                episode.add_done_callback(lambda _: slots.release())

        async with asyncio.TaskGroup() as tasks:
            while group := list(itertools.islice(remaining, min(GROUP_SIZE, concurrency))):
                for _ in group:
                    await slots.acquire()
                if time.monotonic() >= deadline_s:
                    break
                tasks.create_task(start(group))

    async def _run_episode(self, sandbox: AsyncSandbox, script: Script) -> None:
        try:
            try:
                submission = await self._play(sandbox, script)
            finally:
                with self._timing("delete", sandbox.id):
                    await sandbox.delete()
            with self._timing("grader", sandbox.id):
                result = await self._grade(submission)
        except PrismError as error:
            self._count_error(error, sandbox.id)
            return
        self._tally.graded += 1
        files = {path: file.data for path, file in submission.files.items()}
        if files != {f"{_DIRECTORY}/log": script.log.encode()}:
            self._tally.wrong.append(f"{sandbox.id}: the submission has wrong files")
        elif result.stdout != script.log:
            self._tally.wrong.append(f"{sandbox.id}: the grader has wrong files")
        elif int(result.exit_code == 0) != script.reward:
            self._tally.wrong.append(f"{sandbox.id}: the reward is not {script.reward}")

    def _count_error(self, error: PrismError, subject: str, episodes: int = 1) -> None:
        self._tally.errors[error.reason] += episodes
        self._tally.messages[error.reason] = f"{subject}: {error.message}"

    async def _grade(self, submission: Submission, retries: int = _GRADER_RETRIES) -> Result:
        labels = self._options.get("labels", {})
        try:
            async with self._prism.create_grader(submission, labels=labels, history=0) as grader:
                return await grader.exec("cat log && grep -q solves log", cwd=_DIRECTORY)
        except PrismError as error:
            if error.origin != "cluster" or not retries:
                raise
        self._tally.regraded += 1
        return await self._grade(submission, retries - 1)

    async def _play(self, sandbox: AsyncSandbox, script: Script) -> Submission:
        """Run the commands, and repeat those that a recovery has undone (docs/histories.md)."""
        steps: list[int] = []  # for each command that is done: the number of its step
        was_interrupted, synced = False, 0
        while True:
            try:
                if was_interrupted:
                    with self._timing("restore", sandbox.id):
                        await sandbox.restore(max(steps, default=0))
                    was_interrupted = False
                for command in script.commands[len(steps) :]:
                    with self._timing("command", sandbox.id, due_in_s=command.pause_s):
                        await asyncio.sleep(command.pause_s)
                        result = await sandbox.exec(command.text, cwd=_DIRECTORY, check=True)
                    steps.append(result.step or 0)
                    if command.syncs:
                        with self._timing("sync", sandbox.id):
                            # Whatever number `sync` returns, it promises the last command.
                            synced = max(await sandbox.sync(), steps[-1])
                with self._timing("submission", sandbox.id):
                    return await sandbox.submission(self._task, [_DIRECTORY])
            except SandboxRestoredError as restored:
                self._tally.restored += 1
                if restored.step < synced:
                    text = f"the synced step {synced} is lost: it is back at step {restored.step}"
                    self._tally.wrong.append(f"{sandbox.id}: {text}")
                steps = [number for number in steps if number <= restored.step]
                was_interrupted = True
            except PrismError as error:
                if synced and error.cause == "HISTORY_LOST":
                    text = f"the synced step {synced} is lost with its whole history"
                    self._tally.wrong.append(f"{sandbox.id}: {text}")
                raise

    @contextmanager
    def _timing(self, operation: str, subject: str, due_in_s: float = 0.0) -> Iterator[None]:
        def report() -> None:
            self._tally.wrong.append(f"{subject}: a {operation} hangs for {self._hang_s:g} s")

        due_s, loop = time.monotonic() + due_in_s, asyncio.get_running_loop()
        timer = loop.call_later(due_in_s + self._hang_s, report) if self._hang_s else None
        try:
            yield
        finally:
            if timer:
                timer.cancel()
        self._tally.latencies_s[operation].append(time.monotonic() - due_s)
