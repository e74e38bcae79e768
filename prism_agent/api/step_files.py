"""Opens the files after a step, and gets the image and the snapshot below them."""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Final

from cachetools import FIFOCache
from prism.agent.v1 import steps_pb2

from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_agent.data.content.progress import OnProgress
from prism_agent.data.images.image import Image
from prism_agent.data.logs import steps
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.segment import HAS_FILES, Entry, damaged
from prism_agent.data.logs.steps import Step, StepCheckpoint, StepTrees
from prism_agent.data.logs.store import in_thread
from prism_agent.data.snapshots.snapshot import Snapshot, SnapshotUnusableError, key_of, plain_name
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.workers.jobs import job
from prism_agent.data.workers.runner import JobRunner
from prism_agent.data.workers.stopping import run_stoppable
from prism_agent.sandboxes.history.histories import Histories
from prism_contract.causes import BASE_UNAVAILABLE, HISTORY_UNREACHABLE
from prism_contract.errors import PrismError, WrongStateError
from prism_contract.image_names import parse_step_name, split_owner
from prism_contract.limits import UNCOPIED_STEPS_MAX
from prism_daemon_base.objects import no_step

#: For how many steps the checkpoint is remembered.
_REMEMBERED_MAX: Final = 256


def find_entries(entries: Sequence[Entry], name: str) -> list[Entry]:
    """Return the entries that the step with a name needs, its own one last; none if it is missing.

    Raises:
        SnapshotUnusableError: The step is a gap.
        OSError: The log is damaged.
    """
    sandbox_id, number = parse_step_name(plain_name(name)) or ("", 0)
    if entries and 0 < entries[0].number - number <= UNCOPIED_STEPS_MAX:
        number = entries[0].number  # a recovery has skipped the step, which had changed nothing
    if (entry := next((it for it in entries if it.number == number), None)) is None:
        return []
    if not entry.flags & HAS_FILES:
        text = f"step {number} of sandbox {sandbox_id} has no files: use another one"
        raise SnapshotUnusableError(text, reason="STEP_HAS_GAP")
    needed = steps.steps_to_replay(entries, number)
    return needed if needed[-1] == entry else [*needed, entry]


@job()
def find_in_stream(log: LogReader, stream: str, name: str) -> list[Entry]:
    """Call `find_entries` for a stream, which can have millions of steps."""
    return find_entries(log.entries(stream), name)


class StepOpener:
    """Reads the files of steps. Methods raise a PrismError or an OSError.

    Args:
        histories: The histories and the logs of this node.
        snapshots: The snapshots of this node.
        images: Gets snapshots and images from other nodes.
    """

    def __init__(
        self, histories: Histories, snapshots: SnapshotStore, images: ImagesAndSnapshots
    ) -> None:
        self._histories = histories
        self._snapshots = snapshots
        self._images = images
        self._layers = snapshots.layers
        self.trees = StepTrees(self._layers.levels)
        #: By the id of a log and a step.
        self._checkpoints: FIFOCache[tuple[str, Entry], StepCheckpoint] = FIFOCache(_REMEMBERED_MAX)

    async def open(
        self, wanted: steps_pb2.StepFiles, hold: Callable[[str], None]
    ) -> tuple[Step, Image]:
        """Return a step and its image. `hold` pins the layers that its files need."""
        log = self._histories.logs.open(wanted.log)
        entries = await self.find(log, wanted)
        needed = steps.steps_to_replay(entries, entries[-1].number)
        if (below := self._checkpoints.get((log.id, needed[0]))) is None:
            below = await in_thread(log, steps.read_checkpoint, log, needed[0])
        image = await self.get_below(wanted, below, hold)
        self._checkpoints[log.id, needed[0]] = below
        return Step(log, needed, below), image

    async def find(self, log: LogReader, wanted: steps_pb2.StepFiles) -> list[Entry]:
        """Like `find_entries`, but wait for a step that is being stored, or raise an error."""
        sandbox_id, number = parse_step_name(plain_name(wanted.name)) or ("", 0)

        def find() -> list[Entry]:
            return JobRunner(wanted.log.owner).call(find_in_stream, log, wanted.stream, wanted.name)

        if not (needed := await run_stoppable(functools.partial(in_thread, log), find)):
            problem = await self._histories.wait_until_stored(wanted.stream)
            await in_thread(log, log.refresh, wanted.log.version, wanted.log.size_bytes_min)
            if not (needed := await run_stoppable(functools.partial(in_thread, log), find)):
                raise no_step(sandbox_id, number, problem or "")
        return needed

    async def get_below(
        self,
        wanted: steps_pb2.StepFiles,
        below: StepCheckpoint,
        hold: Callable[[str], None],
        report: OnProgress = lambda _: None,
    ) -> Image:
        """Get the layers of a checkpoint, which `hold` pins, and return its image."""
        await self._get_base(wanted, below, hold, report)
        return await self._get_image(wanted, below)

    async def get_earlier(
        self, wanted: steps_pb2.StepFiles, hold: Callable[[str], None], report: OnProgress
    ) -> tuple[str, ...]:
        """Get and return the layers for `Step.earlier`, which `hold` pins.

        Their data is loaded only with `StepFiles.loads_all`.
        """
        if (earlier := await self._find_snapshot(wanted.earlier)) is None:
            raise damaged("it needs a step of an earlier stream")
        for blob_id in earlier.blobs:
            hold(blob_id)
        if wanted.loads_all:
            await self._snapshots.fetch_missing_chunks(earlier, report)
        return earlier.blobs

    async def _find_snapshot(self, reference: str) -> Snapshot | None:
        if (name := key_of(reference)) and self._snapshots.find(name) is None:
            await self._images.fetch(name, lambda _: None)
        return self._snapshots.find(name)

    async def _get_base(
        self,
        wanted: steps_pb2.StepFiles,
        below: StepCheckpoint,
        hold: Callable[[str], None],
        report: OnProgress,
    ) -> None:
        if not below.layers:
            return
        try:
            base = await self._find_snapshot(wanted.base)
        except PrismError as error:
            if error.reason != "SNAPSHOT_UNKNOWN":
                raise
            raise WrongStateError(
                error.message,
                reason=error.reason,
                retry_after_s=error.retry_after_s,
                metadata={BASE_UNAVAILABLE: "true"},
            ) from None
        # Otherwise the writer could name the layers of another project.
        if base is None or base.is_machine or base.stack[: len(below.layers)] != below.layers:
            raise damaged("it does not fit the snapshot from which its sandbox has started")
        for blob_id in below.layers:
            hold(blob_id)
        try:
            await self._layers.loader.complete(base.stack, base.owner, report)
        except DataUnavailableError as error:  # only the leader knows whether a replica is left
            raise WrongStateError(
                f"snapshot {plain_name(base.name)}: {error.message}",
                reason=HISTORY_UNREACHABLE,
                retry_after_s=1.0,
                metadata={BASE_UNAVAILABLE: "true"},
            ) from None
        await self._snapshots.fetch_missing_chunks(base)  # marks it as complete

    async def _get_image(self, wanted: steps_pb2.StepFiles, below: StepCheckpoint) -> Image:
        sources = [it.reference for it in wanted.images if it.digest == below.image_digest]
        load = functools.partial(self._images.load, below.image_digest, split_owner(wanted.name)[0])
        # This node may have only a part of the image, and the only whole copy may soon be gone.
        for each in wanted.images:
            if each.is_needed and self._images.find(each.reference) is None:
                with contextlib.suppress(PrismError):
                    await self._images.pull(each.reference, lambda _: None)
        while (image := load()) is None and sources:
            try:
                await self._images.pull(sources.pop(0), lambda _: None)
            except PrismError:
                if not sources:
                    raise
        if image is None or (image.content_digest, tuple(image.directories)) != (
            below.image_content_digest,
            below.host_directories,
        ):
            text = "this node cannot get the image that the sandbox had, or has other data for it"
            raise SnapshotUnusableError(f"snapshot {plain_name(wanted.name)}: {text}")
        return image
