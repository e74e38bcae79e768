"""Runs graded episodes at a fixed rate with the real SDK."""

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, TypeVar

from prism.sandbox.v1.sandbox_pb2 import ExecRequest

from bench.fleet.services import COMMANDS, CONTENT, DIRECTORY, FILE
from prism_cli.bench.episodes import GROUP_SIZE
from prism_client import AsyncPrism, AsyncSandbox, PrismError, Submission
from prism_client.aio.sandbox import reference_of

_COMMAND: Final = f"echo {CONTENT.decode().strip()} >{DIRECTORY}/{FILE}"
_LABELS: Final = {"run": "fleet", "model": "m-8b"}
#: Concurrent calls while the fleet is filled or checked.
_CALLS_MAX: Final = 32
#: A grader has no history, so it is lost with its node. A trainer then starts another one.
_GRADERS_MAX: Final = 5
T = TypeVar("T")


async def for_each(items: Iterable[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Call a function for all items, for a limited number at a time."""
    remaining = iter(items)

    async def work_off() -> None:
        for item in remaining:
            await work(item)

    async with asyncio.TaskGroup() as group:
        for _ in range(_CALLS_MAX):
            group.create_task(work_off())


async def _goes_to_node(sandbox: AsyncSandbox) -> bool:
    """Let the SDK choose the route of a command, for which it may ask for a grant."""
    first = ExecRequest()
    first.start.sandbox = sandbox.id
    reference = reference_of(sandbox)
    with reference.checking_recoveries():  # as in `exec`, it tells the SDK the node
        return (await reference.connection.route(first)).direct is not None


class Trainer:
    """Starts groups of episodes when they are due, however slow the cluster is.

    Args:
        prism: The client.
        sandboxes: Episodes that run at the same time.
        rate: Episodes that begin in a second.
        is_simulated: Leave out the model's commands, if they would go straight to a healthy node.
    """

    def __init__(self, prism: AsyncPrism, sandboxes: int, rate: float, is_simulated: bool) -> None:
        self._prism = prism
        self._count = sandboxes
        self._rate = rate
        self._is_simulated = is_simulated
        self._length_s = sandboxes / rate
        self._tasks = list[str]()
        self._random = random.Random(0)
        self._first: list[tuple[AsyncSandbox, str]] = []
        #: By id: the sandboxes whose models still work.
        self.playing: dict[str, AsyncSandbox] = {}
        #: The names of the nodes that were killed.
        self.dead_nodes = set[str]()
        #: The ids of the sandboxes that were READY on those nodes.
        self.started = set[str]()
        #: By the id of a restored sandbox: the monotonic time of its first successful call.
        self.restored_s: dict[str, float] = {}
        #: For each graded episode: the time from its planned end until its reward was stored.
        self.grading_s: list[float] = []
        self.errors = Counter[str]()
        self.lost_graders = 0
        #: Ends `run`. The sandboxes in `playing` stay.
        self.is_stopping = False

    async def make_tasks(self, count: int) -> None:
        """Make the snapshots from which episodes start."""

        async def make(number: int) -> None:
            async with self._prism.create(history=0) as sandbox:
                await sandbox.exec(f"mkdir -p {DIRECTORY}; echo {number} >/opt/task", check=True)
                self._tasks.append(str(await sandbox.snapshot()))

        await for_each(range(count), make)

    async def fill(self) -> None:
        """Create all sandboxes at once. `run` takes them as episodes that are partly done."""

        async def add(_: int) -> None:
            self._first += await self._create_group()

        await for_each(range(0, self._count, GROUP_SIZE), add)

    async def run(self, groups: int | None = None) -> None:
        """Run some groups to their end, or run until `is_stopping` is set."""
        began_s = time.monotonic()

        async def start(due_s: float) -> None:
            try:
                for sandbox, task in await self._create_group():
                    end_s = due_s + self._length_s * self._random.uniform(0.9, 1.1)
                    running.create_task(self._run_episode(sandbox, task, end_s))
            except PrismError as error:
                self._count_error(error, GROUP_SIZE)

        async with asyncio.TaskGroup() as running:
            self._random.shuffle(self._first)
            for number, (sandbox, task) in enumerate(self._first):
                end_s = began_s + number / self._rate * self._random.uniform(0.9, 1.1)
                running.create_task(self._run_episode(sandbox, task, end_s))
            self._first.clear()
            for number in itertools.islice(itertools.count(), groups):
                due_s = began_s + number * GROUP_SIZE / self._rate
                await asyncio.sleep(due_s - time.monotonic())
                if self.is_stopping:
                    break
                running.create_task(start(due_s))

    async def _create_group(self) -> list[tuple[AsyncSandbox, str]]:
        task = self._random.choice(self._tasks)
        sandboxes = await self._prism.create_many(
            GROUP_SIZE, snapshot=task, labels=_LABELS, history="7d", on_node_loss="restore"
        )
        self.playing.update((it.id, it) for it in sandboxes)
        return [(it, task) for it in sandboxes]

    async def _run_episode(self, sandbox: AsyncSandbox, task: str, end_s: float) -> None:
        try:
            await self._play(sandbox, end_s)
            if self.is_stopping:
                return
            submission = await self._call(sandbox, sandbox.submission, task, [DIRECTORY])
            del self.playing[sandbox.id]
            await sandbox.delete()
            reward = await self._grade(submission)
            await self._prism.histories.annotate(sandbox.id, scores={"reward": reward})
            self.grading_s.append(time.monotonic() - end_s)
        except PrismError as error:
            self.playing.pop(sandbox.id, None)
            self._count_error(error, 1)

    def _count_error(self, error: PrismError, episodes: int) -> None:
        if error.reason not in self.errors:
            print(f"the first {error.reason}: {error}", *getattr(error, "__notes__", ()), sep="; ")
        self.errors[error.reason] += episodes

    async def _play(self, sandbox: AsyncSandbox, end_s: float) -> None:
        pause_s = self._length_s / COMMANDS
        for left in reversed(range(max(1, int((end_s - time.monotonic()) / pause_s)))):
            await asyncio.sleep(end_s - left * pause_s - time.monotonic())
            if self.is_stopping:
                return
            is_skipped = self._is_simulated and await _goes_to_node(sandbox)
            if not is_skipped or self.is_interrupted(sandbox):
                await self.run_command(sandbox)

    def is_interrupted(self, sandbox: AsyncSandbox) -> bool:
        """Return whether a sandbox was on a dead node, and has not gone on yet."""
        return (
            bool(self.dead_nodes)
            and sandbox._sandbox.node_name in self.dead_nodes  # noqa: SLF001 - `info` is a call
            and sandbox.id not in self.restored_s
        )

    async def run_command(self, sandbox: AsyncSandbox) -> None:
        await self._call(sandbox, sandbox.exec, _COMMAND, check=True)

    async def _call(
        self, sandbox: AsyncSandbox, call: Callable[..., Awaitable[T]], *values: Any, **options: Any
    ) -> T:
        result = await call(*values, **options)
        if self.is_interrupted(sandbox):
            answered_s = time.monotonic()
            if (step := (await sandbox.info()).restored_step) is not None:
                self.restored_s[sandbox.id] = answered_s
                # A sandbox that has not started before the kill has no steps.
                if step != COMMANDS and sandbox.id in self.started:
                    self.errors["restored to a wrong step"] += 1
        return result

    async def _grade(self, submission: Submission, attempt: int = 1) -> float:
        try:
            async with self._prism.create_grader(submission, labels=_LABELS, history=0) as grader:
                return float((await grader.exec(f"test -s {DIRECTORY}/{FILE}")).exit_code == 0)
        except PrismError:
            if not self.dead_nodes or attempt == _GRADERS_MAX:
                raise
        self.lost_graders += 1
        return await self._grade(submission, attempt + 1)
