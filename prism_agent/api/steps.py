"""The services for the logs of this node: one for control nodes, and one for other nodes."""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import starmap
from typing import Final, TypeVar

from google.protobuf import empty_pb2
from prism.agent.v1 import steps_pb2, steps_pb2_grpc
from prism.history.v1 import history_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.api.requests import Context
from prism_agent.api.step_snapshots import StepSnapshots
from prism_agent.data.content.progress import PullProgress
from prism_agent.data.logs import drafts, segment, summaries
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.replica import READ_PLACES_MAX
from prism_agent.data.logs.store import READERS_MAX, LogStore, in_thread
from prism_agent.data.logs.targets import STORE_THREADS
from prism_agent.data.object_store.bucket import ObjectStoreError
from prism_agent.data.snapshots.messages import to_proto
from prism_agent.data.snapshots.snapshot import explain
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.workers.runner import JobRunner
from prism_agent.data.workers.stopping import run_stoppable
from prism_agent.sandboxes.history.histories import Histories, or_pending
from prism_agent.sandboxes.history.pages import read_page
from prism_agent.sandboxes.history.results import read_result
from prism_contract.errors import StepPendingError, WrongStateError
from prism_contract.limits import AMOUNT_MAX
from prism_contract.threads import start_in_thread
from prism_daemon_base.fairness import SharedSlots
from prism_daemon_base.objects import is_object

_Result = TypeVar("_Result")
#: How long SummarizeLog waits for copies. The caller then looks at the state, and asks again.
_COPIES_WAIT_S: Final = 2.0
#: After this time, SaveStep asks its caller to retry. So a long download does not hit a deadline.
_LOAD_S: Final = 10.0
#: This many entries fit into a message. With more, the reader gets them from the log's index.
_SHARED_ENTRIES_MAX: Final = 30_000


class StepService(steps_pb2_grpc.StepServiceServicer):
    """Serves the logs of this node to control nodes, which check the requests of clients.

    Args:
        histories: The histories and the logs of this node.
        snapshots: Makes the snapshots of steps.
        images: The images of this node.
        term: Returns the highest term of a leader that this node has seen.
    """

    def __init__(
        self,
        histories: Histories,
        snapshots: StepSnapshots,
        images: ImagesAndSnapshots,
        term: Callable[[], int],
    ) -> None:
        self._histories = histories
        self._logs = histories.logs
        self._term = term
        self._snapshots = snapshots
        self._images = images
        #: By the kind of replica, so that an object store that hangs delays no local read.
        self._turns = defaultdict[type, SharedSlots](lambda: SharedSlots(READERS_MAX))
        #: The term and the sequence number of the latest orders.
        self._latest_orders = (0, 0)

    async def UpdateLogs(
        self, request: steps_pb2.UpdateLogsRequest, context: Context
    ) -> steps_pb2.UpdateLogsResponse:
        """Carry out the orders of the leader."""
        if request.term < self._term():
            raise WrongStateError("it has a newer leader")
        # With older orders, answers would not wait for a replica that the leader now trusts.
        if (request.term, request.sequence) < self._latest_orders:
            raise WrongStateError("it has newer orders")
        self._latest_orders = request.term, request.sequence
        self._histories.set_quota_left(request.room_bytes)
        self._logs.set_orders(request.orders)
        logs = {it.log.id: self._logs.status(it.log.id) for it in request.orders}
        for each in self._histories.unprotected():
            if (status := logs.get(each.stream.log)) is not None:
                gap_ms = int(1000 * (time.monotonic() - each.gap_since_s))
                status.gap_ms = max(status.gap_ms, gap_ms)
        return steps_pb2.UpdateLogsResponse(
            logs=logs,
            removed=[at for at, it in enumerate(request.removals) if self._logs.remove(it)],
        )

    async def CheckRecovery(
        self, request: steps_pb2.CheckRecoveryRequest, context: Context
    ) -> empty_pb2.Empty:
        """Pass the gate of a sandbox, for a call that does not reach this node itself."""
        if (gate := self._histories.gate(request.sandbox_id)) is not None:
            if request.loss:
                await gate.fail(request.loss)
            async with or_pending():
                await gate.admit()
                await gate.commit()
        return empty_pb2.Empty()

    async def SummarizeLog(
        self, request: steps_pb2.SummarizeLogRequest, context: Context
    ) -> steps_pb2.SummarizeLogResponse:
        """Measure a log, and count the steps of some streams."""
        waited = request.streams if request.waits else ()
        problems = {it.id: await self._histories.wait_until_stored(it.id) for it in waited}
        if request.copies_epoch:
            await self._wait_for_copies(request)
        gaps = {it.stream.id: it.gap for it in self._histories.unprotected()}
        sent_segments = self._logs.sent_segments(request.log.id)

        def summarize(log: LogReader) -> steps_pb2.SummarizeLogResponse:
            unsent = None
            if isinstance(log, LogWriter) and not request.log.version:
                unsent = log.first_unsent((it.id for it in request.streams), sent_segments)
            response = JobRunner(request.log.owner).call(summaries.summarize, log, request, unsent)
            for stream, summary in zip(request.streams, response.streams, strict=True):
                summary.problem = problems.get(stream.id) or ""
                summary.gap = gaps.get(stream.id) or ""
            return response

        return await self._read(request.log, summarize)

    async def _read(self, wanted: steps_pb2.Log, read: Callable[[LogReader], _Result]) -> _Result:
        """Refresh a log and read it, in a thread and in the turn of its owner."""

        def run() -> _Result:
            log.refresh(wanted.version, wanted.size_bytes_min)
            return read(log)

        with _explained():
            log = self._logs.open(wanted)
            async with self._turns[type(log.replica)].turn(wanted.owner):
                return await run_stoppable(partial(in_thread, log), run)

    async def _wait_for_copies(self, request: steps_pb2.SummarizeLogRequest) -> None:
        with _explained():
            log = self._logs.open(request.log)
        if not isinstance(log, LogWriter):
            return
        try:
            async with asyncio.timeout(_COPIES_WAIT_S):
                for each in request.streams:
                    step = each.last_step if each.HasField("last_step") else AMOUNT_MAX
                    await self._logs.wait_for_copies(log, each.id, step, request.copies_epoch)
        except TimeoutError:
            raise StepPendingError("its latest steps have no second copy yet") from None

    async def ReadSteps(
        self, request: steps_pb2.ReadStepsRequest, context: Context
    ) -> history_pb2.ListStepsResponse:
        """Return a page of the steps of a stream."""
        page = request.page
        warning = await self._histories.wait_until_stored(request.stream.id)

        def read(log: LogReader) -> history_pb2.ListStepsResponse:
            response = JobRunner(request.log.owner).call(read_page, log, request.stream, page)
            response.warning = "; ".join(filter(None, (warning, response.warning)))
            response.is_limited &= not warning
            return response

        return await self._read(request.log, read)

    async def ReadResult(
        self, request: steps_pb2.ReadResultRequest, context: Context
    ) -> steps_pb2.ReadResultResponse:
        """Return the responses to the call of a step."""

        def read(log: LogReader) -> steps_pb2.ReadResultResponse:
            return JobRunner(request.log.owner).call(read_result, log, request)

        return await self._read(request.log, read)

    async def WriteDraft(
        self, request: steps_pb2.WriteDraftRequest, context: Context
    ) -> empty_pb2.Empty:
        """Write a part of the archive, or a compacted copy of a log."""

        def write(target: LogWriter) -> None:
            if source is None:
                drafts.write_part(target, request.part)
            else:
                source.refresh(request.source.version, request.source.size_bytes_min)
                drafts.compact(source, target, request.removed, request.source.owner)

        with _explained():
            source = self._logs.open(request.source) if request.HasField("source") else None
            await self._logs.write_draft(request.log, write)
        return empty_pb2.Empty()

    async def ReadPart(
        self, request: steps_pb2.ReadPartRequest, context: Context
    ) -> steps_pb2.ReadPartResponse:
        """Return a part of the archive."""
        with _explained():
            log = self._logs.open(request.log)
            await in_thread(log, log.refresh, request.log.version, request.log.size_bytes_min)
            return steps_pb2.ReadPartResponse(part=await in_thread(log, drafts.read_part, log))

    async def ShareStep(
        self, request: steps_pb2.ShareStepRequest, context: Context
    ) -> steps_pb2.ShareStepResponse:
        """Let another node read a log, and look for a step in it."""
        with _explained(request.step.name):
            if request.ticket:
                self._logs.allow_reads(request.step.log, request.ticket)
            log = self._logs.open(request.step.log)
            entries = await self._snapshots.opener.find(log, request.step)
        response = steps_pb2.ShareStepResponse()
        if isinstance(log, LogWriter):
            segments = log.segments_for(request.step.stream, entries[-1].number)
            response.is_sent = segments <= self._logs.sent_segments(log.id)
        response.may_lack_data = log.may_lack_data(request.step.stream, entries[-1].number)
        if len(entries) <= _SHARED_ENTRIES_MAX:
            response.entries = b"".join(starmap(segment.ENTRY.pack, entries))
        return response

    async def SaveStep(
        self, request: steps_pb2.SaveStepRequest, context: Context
    ) -> snapshot_pb2.Snapshot:
        """Make a snapshot of the files after a step."""
        end_s = time.monotonic() + _LOAD_S

        def report(progress: PullProgress) -> None:
            if time.monotonic() > end_s and progress.done_bytes < progress.total_bytes:
                raise StepPendingError("its node is still loading the data below the step")

        with _explained(request.step.name):
            snapshot, image, programs = await self._snapshots.make(
                request.step, request.name, report=report
            )
            sources = (it.reference for it in request.step.images if it.digest == image.digest)
            if request.step.log.key != self._logs.public_key and not any(map(is_object, sources)):
                # Other nodes will get the image from here.
                await self._images.complete(image, lambda _: None)
        proto = to_proto(snapshot)
        proto.ClearField("spec")
        proto.programs.extend(programs)
        return proto


class SegmentService(steps_pb2_grpc.SegmentServiceServicer):
    """Stores the segments of other nodes. The signature of a segment is its permission."""

    def __init__(self, logs: LogStore) -> None:
        self._logs = logs

    async def ListSegments(
        self, request: steps_pb2.ListSegmentsRequest, context: Context
    ) -> steps_pb2.FileSizes:
        """Return which files of a log this node has."""
        with _explained():
            return await self._logs.list_received(request.log, request.epoch)

    async def GetSegment(
        self, request: steps_pb2.GetSegmentRequest, context: Context
    ) -> steps_pb2.GetSegmentResponse:
        """Return a file of a log, for a check or a repair."""
        with _explained():
            data = await self._logs.read_received(request.log, request.secret, request.number)
        return steps_pb2.GetSegmentResponse(data=data)

    async def WriteSegment(
        self, request: steps_pb2.WriteSegmentRequest, context: Context
    ) -> empty_pb2.Empty:
        """Store a segment durably."""
        with _explained():
            await self._logs.receive(request.log, request.epoch, request.number, request.data)
        return empty_pb2.Empty()

    async def ReadSegments(
        self, request: steps_pb2.ReadSegmentsRequest, context: Context
    ) -> steps_pb2.ReadSegmentsResponse:
        """Send parts of a log to a node that starts a sandbox from it."""
        numbers = request.places[: 3 * (READ_PLACES_MAX + 1)]
        places = [*map(segment.Place, numbers[::3], numbers[1::3], numbers[2::3])]
        with _explained():
            # An object store can hang. The thread only reads, so it is safe to abandon.
            return await start_in_thread(
                self._logs.read, request.ticket, places, pool=STORE_THREADS
            )


@contextlib.contextmanager
def _explained(snapshot: str = "") -> Iterator[None]:
    try:
        yield
    except ObjectStoreError as error:
        text = f"the object store: {error.message}"
        raise ObjectStoreError(text, retry_after_s=error.retry_after_s) from None
    except OSError as error:
        if snapshot:
            raise explain(snapshot, error) from None
        raise WrongStateError(error.strerror or str(error), reason="HISTORY_FAILED") from None
