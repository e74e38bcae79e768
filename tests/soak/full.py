"""What only a full run has: an image, steps of real sizes, and the proof of each ingredient.

The ingredients are steps of real sizes, a container image, gVisor, an outage of the quorum, and
honest episodes that handle no errors. A calm period begins after the large episodes, because a step
of 1 GB would hide each leak. A command that is interrupted three times fails by design, so no
further node fails while a call of a large episode is older than 35 s.

Only one step of 1 GB runs at a time. By estimate, its sandbox, its log, the store, a replica and a
branch take 5 GB, and twice that if the command runs again. The rest takes about 4 GB.
"""

import asyncio
import itertools
import shutil
import tarfile
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from prism.image.v1 import image_pb2

from prism_agent.runtime.gvisor import release
from prism_cli.bench import trees
from prism_cli.bench.episodes import Check, Tally, make_script
from prism_client import AsyncPrism, AsyncSandbox, PrismError, Result, SandboxInfo, SnapshotInfo
from prism_client.aio.operations.images import import_image, pull_image
from tests.rigs.image_builder import debian_image
from tests.rigs.waiting import time_until
from tests.soak.journal import Journal
from tests.soak.resources import Sample
from tests.soak.testbed import Testbed
from tests.soak.trainer import NaiveEpisodes

#: The image of all episodes.
IMAGE: Final = "localhost/soak-debian:1"
#: A call of an episode with real sizes hangs if it takes longer. The SDK waits as long by default.
LARGE_HANG_S: Final = 600
#: The free disk space that a run needs. The module's docstring has the sum.
_DISK_BYTES: Final = 20 * 10**9
#: In each hundred episodes of `make_script`, these write 1 GB and 70,000 files.
_RARE_NUMBERS: Final = (72, 21)
#: With this distance between their numbers, even a few episodes have installs and all checks.
_NUMBER_STRIDE: Final = 9
#: The small commands around the large steps of an episode.
_SMALL_COMMANDS: Final = 12
#: The factor for the pauses between them. An episode then thinks for about 15 s.
_TIME_SCALE: Final = 0.2
#: A call of this age may have lost two nodes, because each loss takes 18 s.
_TWO_LOSSES_S: Final = 35
#: Prints the number of inodes and the number of bytes that large steps have written.
_MEASURE: Final = "cd /workspace/trees && du -s --inodes | cut -f1 && du -sb | cut -f1"


def prepare_machine(directory: Path) -> None:
    """Fail at once if something is missing. The first call needs the network, for the image."""
    release.find_runsc()
    existing = next(it for it in directory.parents if it.exists())
    if shutil.disk_usage(existing).free < _DISK_BYTES:
        raise SystemExit(f"a full run needs {_DISK_BYTES // 10**9} GB of free space in {existing}")
    debian_image()


async def add_image(testbed: Testbed) -> None:
    with tempfile.TemporaryFile() as file:
        with tarfile.open(fileobj=file, mode="w") as archive:
            await asyncio.to_thread(archive.add, debian_image(), ".")
        file.seek(0)
        await import_image(testbed.connection, file, IMAGE, shared=True)
    await spread_image(testbed)


async def spread_image(testbed: Testbed) -> None:
    """Give each node the whole image. A copy that arrived later would look like a leak."""
    for node in testbed.agents:
        request = image_pb2.PullImageRequest(image=IMAGE, node=node.name)
        async for _ in pull_image(testbed.connection, request):
            pass


async def wait_for_replicas(prism: AsyncPrism, task: str) -> None:
    """Wait until a new snapshot would outlive its node."""

    async def has_replicas() -> bool:
        return any(it.name == task and it.copies > 1 for it in await prism.snapshots.list())

    await time_until(f"{task} has two replicas", has_replicas, LARGE_HANG_S, 1)


async def remove_image(testbed: Testbed) -> None:
    request = image_pb2.DeleteImageRequest(image=IMAGE, shared=True)
    await testbed.call(lambda it: it.images.DeleteImage, request)


class Proof(NamedTuple):
    """An ingredient of a full run, and what the run has seen of it."""

    ingredient: str
    is_shown: bool
    evidence: str


@dataclass
class Observations:
    """What a full run has measured, as opposed to what it has requested."""

    #: The results of the episodes with real sizes.
    large: Tally = field(default_factory=Tally)
    #: The most bytes of a tree that was compared after a restore or a branch.
    tree_bytes: int = 0
    #: The most files and directories of such a tree.
    tree_files: int = 0
    #: The image of each task, by the name of its snapshot.
    images: dict[str, str] = field(default_factory=dict)
    #: The runtime of each hostile sandbox that was seen running, by its id.
    hostile_runtimes: dict[str, str] = field(default_factory=dict)

    def add_hostile(self, sandboxes: Iterable[SandboxInfo]) -> None:
        self.hostile_runtimes |= {it.id: it.runtime for it in sandboxes if it.state == "READY"}

    def add_tasks(self, snapshots: Iterable[SnapshotInfo]) -> None:
        """Record the images of tasks. An episode's sandbox names only its snapshot."""
        self.images |= {it.name: it.image for it in snapshots if it.labels and not it.expire_time}

    def prove(self, honest: Sample, hostile: Sample, outages_s: list[float] | None) -> list[Proof]:
        """Judge each ingredient. `outages_s` is None in a run without faults."""
        images = sorted(set(self.images.values()))
        runtimes = sorted(set(self.hostile_runtimes.values()))
        graded = honest["graded"] + self.large.graded
        errors = honest["errors"] + self.large.errors.total()
        regraded = honest["regraded"] + self.large.regraded
        proofs = [
            Proof(
                "steps of real sizes",
                self.tree_bytes >= trees.DATA.size_bytes
                and self.tree_files >= trees.MANY_FILES.files,
                f"{self.large.graded} episodes, {self.large.restored} recoveries, "
                f"{self.large.compared} compared trees with up to {self.tree_bytes:,} bytes "
                f"and {self.tree_files:,} files",
            ),
            Proof(
                "a container image",
                images == [IMAGE],
                f"the snapshots of {len(self.images)} tasks have {images}",
            ),
            Proof(
                "gVisor for the hostile project",
                runtimes == ["gvisor"] and hostile["graded"] > hostile["errors"],
                f"{len(self.hostile_runtimes)} sampled sandboxes ran in {runtimes}, "
                f"{hostile['graded']:,.0f} graded episodes found gVisor in dmesg",
            ),
            Proof(
                "honest episodes that handle no errors",
                graded > 0 and not errors and not regraded,
                f"{graded:,.0f} graded, {errors:.0f} errors, {regraded:.0f} repeated graders",
            ),
        ]
        if outages_s is not None:
            lengths = [round(it) for it in outages_s]
            evidence = f"no write was accepted for {lengths} s"
            proofs.append(Proof("an outage of the quorum", bool(outages_s), evidence))
        return proofs


class LargeEpisodes(NaiveEpisodes):
    """Honest episodes with steps of real sizes.

    They run only during the faults. In a calm period, one step of 1 GB would hide each leak.
    """

    def __init__(
        self, prism: AsyncPrism, task: str, hour_s: int, journal: Journal, seen: Observations
    ) -> None:
        super().__init__(prism, task, {"history": hour_s, "on_node_loss": "restore"}, LARGE_HANG_S)
        self._journal = journal
        self._seen = seen
        #: When each of the open calls began.
        self._calls_s: list[float] = []

    @asynccontextmanager
    async def running(self, seed: int) -> AsyncIterator[None]:
        """Run usual episodes during the block, and each rare one once. Wait for their ends."""
        has_ended = asyncio.Event()
        usual = (it for it in itertools.count(1, _NUMBER_STRIDE) if it % 100 not in _RARE_NUMBERS)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._run_each(seed, _RARE_NUMBERS))
                numbers = itertools.takewhile(lambda _: not has_ended.is_set(), usual)
                group.create_task(self._run_each(seed, numbers))
                yield
                has_ended.set()
        finally:
            self._collect()

    async def spare_old_calls(self) -> None:
        """Wait while a call may be in its third run. One more loss would fail it by design."""
        while any(time.monotonic() - it > _TWO_LOSSES_S for it in self._calls_s):  # noqa: ASYNC110
            await asyncio.sleep(1)

    async def _run_each(self, seed: int, numbers: Iterable[int]) -> None:
        for number in numbers:
            script = make_script(seed, number, _TIME_SCALE, _SMALL_COMMANDS, step_scale=1)
            await self.run([script], concurrency=1)
            self._collect()

    def _collect(self) -> None:
        tally = self.take_tally()
        self._seen.large.add(tally)
        for text in tally.wrong:
            self._journal.fail(f"large: wrong: {text}")

    def _count_error(self, error: PrismError, subject: str, episodes: int = 1) -> None:
        super()._count_error(error, subject, episodes)
        self._journal.fail(f"large: error: {subject}: {error.reason}: {error} {error.metadata}")

    async def _check_step(self, sandbox: AsyncSandbox, check: Check, result: Result) -> None:
        assert result.step is not None, f"{sandbox.id}: a command has no step"
        await super()._check_step(sandbox, check, result)
        with self._timing("measurement", sandbox.id):
            measured = await sandbox.exec(_MEASURE, check=True)
        files, size_bytes = map(int, measured.stdout.split())
        self._seen.tree_files = max(self._seen.tree_files, files)
        self._seen.tree_bytes = max(self._seen.tree_bytes, size_bytes)
        self._journal.note(f"large: compared {files:,} files, {size_bytes:,} bytes after a {check}")

    @contextmanager
    def _timing(self, operation: str, subject: str, due_in_s: float = 0.0) -> Iterator[None]:
        begin_s = time.monotonic() + due_in_s
        self._calls_s.append(begin_s)
        try:
            with super()._timing(operation, subject, due_in_s):
                yield
        finally:
            self._calls_s.remove(begin_s)
            if (took_s := time.monotonic() - begin_s) > _TWO_LOSSES_S:
                self._journal.note(f"large: {subject}: a {operation} took {took_s:.0f} s")
