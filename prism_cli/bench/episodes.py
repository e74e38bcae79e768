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

from prism_client import AsyncPrism, AsyncSandbox, PrismError, SandboxRestoredError, Submission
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


class Command(NamedTuple):
    """A shell command, and the time for which the model thinks before it."""

    pause_s: float
    text: str


class Script(NamedTuple):
    """The commands of an episode, with the file `log` and the reward that they must lead to."""

    commands: list[Command]
    log: str
    reward: int


def make_script(seed: int, number: int, time_scale: float, length: int | None = None) -> Script:
    """Return the script of an episode. By default, its number of commands is random too."""
    source = random.Random(f"{seed}/{number}")  # noqa: S311
    reward, commands, lines = source.randrange(2), [], [_FIRST_LINE]
    for index in range(length or max(1, round(_draw(source, _COMMANDS)))):
        text = f"printf %{math.ceil(_draw(source, _OUTPUT_CHARACTERS))}s ."
        if index % 3 == 0:
            lines.append(f"episode {number} command {index} {'solves' if reward else 'fails'}")
            text += f"; echo {lines[-1]} >>log"
        commands.append(Command(time_scale * _draw(source, _PAUSE_S), text))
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
    #: The latencies of successful operations, by operation.
    latencies_s: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    #: Number of episodes that an error has ended, by reason.
    errors: Counter[str] = field(default_factory=Counter)
    #: A description of each episode with wrong files or a wrong reward.
    wrong: list[str] = field(default_factory=list)

    def add(self, other: "Tally") -> None:
        """Add the results of another period."""
        self.graded += other.graded
        self.restored += other.restored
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
    """

    def __init__(self, prism: AsyncPrism, task: str, options: SandboxOptions) -> None:
        self._prism, self._task = prism, task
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
                with self._timing("create"):
                    sandboxes = await self._prism.create_many(len(group), **self._options)
            except PrismError as error:
                self._tally.errors[error.reason] += len(group)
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
            async with sandbox:
                submission = await self._play(sandbox, script)
            with self._timing("grader"):
                labels = self._options.get("labels", {})
                async with self._prism.create_grader(submission, labels=labels, history=0) as it:
                    result = await it.exec("cat log && grep -q solves log", cwd=_DIRECTORY)
        except PrismError as error:
            self._tally.errors[error.reason] += 1
            return
        self._tally.graded += 1
        files = {path: file.data for path, file in submission.files.items()}
        if files != {f"{_DIRECTORY}/log": script.log.encode()}:
            self._tally.wrong.append(f"{sandbox.id}: the submission has wrong files")
        elif result.stdout != script.log:
            self._tally.wrong.append(f"{sandbox.id}: the grader has wrong files")
        elif int(result.exit_code == 0) != script.reward:
            self._tally.wrong.append(f"{sandbox.id}: the reward is not {script.reward}")

    async def _play(self, sandbox: AsyncSandbox, script: Script) -> Submission:
        """Run the commands, and repeat those that a recovery has undone (docs/histories.md)."""
        steps: list[int] = []  # for each command that is done: the number of its step
        was_interrupted = False
        while True:
            try:
                if was_interrupted:
                    await sandbox.restore(max(steps, default=0))
                    was_interrupted = False
                for command in script.commands[len(steps) :]:
                    with self._timing("command", due_in_s=command.pause_s):
                        await asyncio.sleep(command.pause_s)
                        result = await sandbox.exec(command.text, cwd=_DIRECTORY, check=True)
                    steps.append(result.step or 0)
                with self._timing("submission"):
                    return await sandbox.submission(self._task, [_DIRECTORY])
            except SandboxRestoredError as restored:
                self._tally.restored += 1
                steps = [number for number in steps if number <= restored.step]
                was_interrupted = True

    @contextmanager
    def _timing(self, operation: str, due_in_s: float = 0.0) -> Iterator[None]:
        due_s = time.monotonic() + due_in_s
        yield
        self._tally.latencies_s[operation].append(time.monotonic() - due_s)
