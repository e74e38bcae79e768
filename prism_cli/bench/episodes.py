"""Runs episodes as a training run does, and checks their files and rewards.

`bench/headlines.py` also runs this file with the SDK of other commits. So it must use only names
that these commits have too, besides those of `trees.py`.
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
from typing import Final, Literal, NamedTuple

from prism_cli.bench import trees
from prism_client import (
    AsyncPrism,
    AsyncSandbox,
    PrismError,
    Result,
    Submission,
)
from prism_client.aio.options import SandboxOptions
from prism_contract.image_names import step_name

#: This many episodes start together. If they install packages, they all write the same files.
GROUP_SIZE: Final = 8
#: The median, the 90th and the 99th percentile of 158 recorded episodes of a coding agent on
#: SWE-rebench (eunomia-bpf/agentcgroup).
_COMMANDS: Final = (42, 96, 150)
#: The same percentiles of the pause before a command.
_PAUSE_S: Final = (3.3, 12, 28)
#: The same percentiles of the output of a command.
_OUTPUT_CHARACTERS: Final = (517, 3414, 10_352)
_DIRECTORY: Final = "/workspace/task"
_FIRST_LINE: Final = "task"
#: Without a pause, a cluster that refuses creates would get them in a busy loop.
_PAUSE_AFTER_ERROR_S: Final = 1.0
#: A grader is lost with its node. As in docs/guides/grading.md, another one does its work.
_GRADER_RETRIES: Final = 2
#: Where large steps write. Like installed packages, these files are not submitted.
_TREES: Final = "/workspace/trees"
#: Prints the digest of the large steps' files in one line, and then the small edits.
_READ: Final = f"{trees.read_command(_TREES)} && cat log"
#: One in this many groups installs the same files in each of its episodes.
_INSTALL_EVERY: Final = 4
#: The very large steps in each hundred episodes, by the episode's number. Both have a check.
_RARE_TREES: Final = {21: trees.MANY_FILES, 72: trees.DATA}
Check = Literal["restore", "branch"]
#: Episodes take these checks in turn. Five is coprime to GROUP_SIZE, so each position in a group
#: gets each check.
_CHECKS: Final[tuple[Check | None, ...]] = (None, "restore", "branch", None, None)


class Command(NamedTuple):
    """A shell command, and the time for which the model thinks before it."""

    pause_s: float
    text: str
    #: Whether it writes a tree, and then prints what the sandbox reads in all its files.
    is_large: bool = False
    #: How to get the files of this large step back, to compare them with that output.
    check: Check | None = None


class Script(NamedTuple):
    """The commands of an episode, with the file `log` and the reward that they must lead to."""

    commands: list[Command]
    log: str
    reward: int


def make_script(
    seed: int,
    number: int,
    time_scale: float,
    length: int | None = None,
    step_scale: float = 0.0,
) -> Script:
    """Return the script of an episode.

    Args:
        seed: The same seed gives the same episodes.
        number: The number of the episode in its run.
        time_scale: A factor for the pauses.
        length: The number of small commands; by default, it is random.
        step_scale: A factor for the files and bytes of large steps; 0: there are none.
    """
    source = random.Random(f"{seed}/{number}")  # noqa: S311
    reward = source.randrange(2)
    commands = []
    lines = [_FIRST_LINE]
    for index in range(length or max(1, round(_draw(source, _COMMANDS)))):
        text = f"printf %{math.ceil(_draw(source, _OUTPUT_CHARACTERS))}s ."
        if index % 3 == 0:
            lines.append(f"episode {number} command {index} {'solves' if reward else 'fails'}")
            text += f"; echo {lines[-1]} >>log"
        commands.append(Command(time_scale * _draw(source, _PAUSE_S), text))
    if step_scale:
        for tree, tree_seed in _choose_trees(seed, number):
            text = f"{tree.write_command(_TREES, tree_seed, step_scale)} && {_READ}"
            check = _CHECKS[number % len(_CHECKS)]
            large = Command(time_scale * _draw(source, _PAUSE_S), text, is_large=True, check=check)
            commands.insert(source.randrange(len(commands)), large)
    return Script(commands, "\n".join(lines) + "\n", reward)


def _choose_trees(seed: int, number: int) -> Iterator[tuple[trees.Tree, int]]:
    """Yield the large steps of an episode with their seeds. Only `number` selects the trees."""

    def seed_of(name: str) -> int:
        return random.Random(f"{seed}/{name}").getrandbits(31)  # noqa: S311

    yield trees.TEST_RUN, seed_of(f"tests/{number}")
    group = number // GROUP_SIZE
    if group % _INSTALL_EVERY == 0:
        yield trees.INSTALL, seed_of(f"group/{group}")
    if rare := _RARE_TREES.get(number % 100):
        yield rare, seed_of(f"rare/{number}")


def _draw(source: random.Random, percentiles: tuple[float, float, float]) -> float:
    """Return a random value, by linear interpolation between 0 and three percentiles."""
    ranges = list(itertools.pairwise((0, *percentiles, percentiles[-1])))
    return source.uniform(*source.choices(ranges, weights=(50, 40, 9, 1))[0])


def _digest_in(output: str) -> str:
    return output.partition("\n")[0]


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
    #: Number of recoveries between two commands.
    restored: int = 0
    #: Number of graders that a fault of the cluster has ended, and that were replaced.
    regraded: int = 0
    #: Number of whole trees that were compared after a restore, a branch or a recovery.
    compared: int = 0
    #: The latencies of successful operations, by operation.
    latencies_s: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    #: Number of episodes that an error has ended, by reason.
    errors: Counter[str] = field(default_factory=Counter)
    #: The last message for each of these reasons.
    messages: dict[str, str] = field(default_factory=dict)
    #: A description of each wrong file, wrong reward, lost history and call that hangs.
    wrong: list[str] = field(default_factory=list)

    def add(self, other: "Tally") -> None:
        """Add the results of another period."""
        self.graded += other.graded
        self.restored += other.restored
        self.regraded += other.regraded
        self.compared += other.compared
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
        self._prism = prism
        self._task = task
        self._hang_s = hang_s
        self._options: SandboxOptions = {**options, "snapshot": task}
        self._tally = Tally()

    def take_tally(self) -> Tally:
        """Return the results since the last call."""
        tally = self._tally
        self._tally = Tally()
        return tally

    async def run(
        self, scripts: Iterable[Script], concurrency: int, seconds: float = math.inf
    ) -> None:
        """Start groups until the scripts or the time end, and wait for all started episodes."""
        remaining = iter(scripts)
        slots = asyncio.Semaphore(concurrency)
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
        if error.cause == "HISTORY_LOST":
            self._tally.wrong.append(f"{subject}: its answered steps are lost")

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
        """Run the commands. The submission shows a small edit that is lost, or was made twice."""
        digest = None
        next_step: int | None = 1
        for command in script.commands:
            result = await self._run_command(sandbox, command)
            if command.is_large:
                digest = _digest_in(result.stdout)
            # A recovery adds a step, so it shows as a gap in the step numbers.
            is_recovered = result.step and next_step and result.step > next_step
            next_step = result.step and result.step + 1
            if is_recovered:
                self._tally.restored += 1
            if command.check:
                await self._check_step(sandbox, command.check, result)
                next_step = None
            elif is_recovered and digest:
                found = _digest_in(await self._read(sandbox))
                self._compare(
                    f"{sandbox.id}: the recovery before step {result.step}", found, digest
                )
                next_step = None
        with self._timing("submission", sandbox.id):
            return await sandbox.submission(self._task, [_DIRECTORY])

    async def _run_command(self, sandbox: AsyncSandbox, command: Command) -> Result:
        operation = "large_step" if command.is_large else "command"
        with self._timing(operation, sandbox.id, due_in_s=command.pause_s):
            await asyncio.sleep(command.pause_s)
            return await sandbox.exec(command.text, cwd=_DIRECTORY, check=True)

    async def _check_step(self, sandbox: AsyncSandbox, check: Check, result: Result) -> None:
        """Compare the files of a large step with what its command has read."""
        if result.step is None:  # the sandbox has no history
            return
        if check == "branch":
            found = await self._read_branch(sandbox, result.step)
        else:
            # Without a pause: the node may still be reading these files.
            with self._timing("removal", sandbox.id):
                await sandbox.exec(f"rm -r log {_TREES}", cwd=_DIRECTORY, check=True)
            with self._timing("restore", sandbox.id):
                await sandbox.restore(result.step)
            found = await self._read(sandbox)
        self._compare(f"{sandbox.id}: a {check} of step {result.step}", found, result.stdout)

    async def _read_branch(self, parent: AsyncSandbox, step: int) -> str:
        """Return what a new sandbox with the same options reads in the files of a step."""
        with self._timing("branch", parent.id):
            async with self._prism.create(snapshot=step_name(parent.id, step)) as branch:
                return await self._read(branch)

    async def _read(self, sandbox: AsyncSandbox) -> str:
        with self._timing("read", sandbox.id):
            result = await sandbox.exec(_READ, cwd=_DIRECTORY)
        # A file that cannot be read is wrong too.
        failure = f"exit status {result.exit_code}: " if result.exit_code else ""
        return failure + result.stderr + result.stdout

    def _compare(self, subject: str, found: str, expected: str) -> None:
        self._tally.compared += 1
        if found != expected:
            self._tally.wrong.append(
                f"{subject} has wrong files: it reads {found!r:.200}, not {expected!r:.200}"
            )

    @contextmanager
    def _timing(self, operation: str, subject: str, due_in_s: float = 0.0) -> Iterator[None]:
        def report() -> None:
            self._tally.wrong.append(f"{subject}: a {operation} hangs for {self._hang_s:g} s")

        due_s = time.monotonic() + due_in_s
        loop = asyncio.get_running_loop()
        timer = loop.call_later(due_in_s + self._hang_s, report) if self._hang_s else None
        try:
            yield
        finally:
            if timer:
                timer.cancel()
        self._tally.latencies_s[operation].append(time.monotonic() - due_s)
