"""The logs on this node: those that it writes, and its replicas of the logs of other nodes.

The node stores no orders. After a restart, it sends and accepts nothing until the leader repeats
them, and it removes a log only when the leader says so.
"""

import asyncio
import contextlib
import logging
import re
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeVar, cast
from weakref import WeakValueDictionary

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from prism.agent.v1 import steps_pb2

from prism_agent.data.chunks.neighbours import Channels
from prism_agent.data.logs.freeing import free_files, is_short
from prism_agent.data.logs.log import INDEX_BYTES_MAX, LogReader, LogWriter
from prism_agent.data.logs.repair import Repairer
from prism_agent.data.logs.replica import (
    READ_BYTES_MAX,
    READ_PLACES_MAX,
    LocalReplica,
    RemoteReplica,
    StoredReplica,
    encode_sizes,
)
from prism_agent.data.logs.segment import Place, check_segment, damaged, is_pack
from prism_agent.data.logs.sending import Sender, Traffic
from prism_agent.data.logs.targets import STORE_THREADS, NodeTarget, StoreTarget, Target, on_disk
from prism_agent.data.object_store.bucket import Bucket, ObjectStoreError
from prism_agent.data.workers.stopping import run_stoppable
from prism_agent.linux.node_size import pool_size
from prism_contract.backoff import Backoff
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError, WrongStateError
from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.tls import PeerRole
from prism_contract.threads import run_in_thread, start_in_thread
from prism_daemon_base.files import write_atomically
from prism_daemon_base.limit_use import LimitUse
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)

_ID: Final = re.compile("log-[0-9a-f]{24}")
#: The time between two commits of a log for which nobody waits.
_COMMIT_INTERVAL_S: Final = 1.0
#: The shortest time between two commits of a log. Each one makes a file on each replica.
_URGENT_INTERVAL_S: Final = 0.02
#: The same for all logs of a project that go to the object store, where each write costs money.
_STORE_INTERVAL_S: Final = 0.1
#: How long a ticket is valid: as long as the leader waits for the snapshot of a step.
_TICKET_S: Final = 600.0
#: How long the result of a removal waits for the leader, which may have asked another node instead.
_RESULT_KEPT_S: Final = 30.0
#: Number of logs without an order whose indexes stay in memory.
_CACHED_MAX: Final = 16
#: Threads that read logs. The lists and searches of one project get half of them.
READERS_MAX: Final = pool_size(16)
#: The threads that read from this node's disk.
_LOCAL_READERS: Final = ThreadPoolExecutor(READERS_MAX, "log-reader")
#: Separate threads, so that a store or a node that hangs delays no read from this node's disk.
_REMOTE_READERS: Final = ThreadPoolExecutor(READERS_MAX, "log-reader")
#: A copy of a log can take minutes. The leader runs at most 16 such calls at a time.
_DRAFT_WRITERS: Final = ThreadPoolExecutor(16, "log-draft")
#: How long such a call waits for the order of its log.
_ORDER_WAIT_S: Final = 10.0
#: The first pause after an attempt to restore a log that cannot be opened.
_RESTORE_PAUSE_MIN_S: Final = 0.25
#: The pause doubles up to this time, because each attempt can read the whole log.
_RESTORE_PAUSE_MAX_S: Final = 30.0
#: The shortest time between two searches for files to free.
_FREE_INTERVAL_S: Final = 0.5
_Result = TypeVar("_Result")


@dataclass(slots=True)
class _OpenLog:
    """A log that is in use, or was used recently."""

    log: LogReader
    replica: LocalReplica | StoredReplica
    #: Number of sandboxes that write to it.
    users: int = 0
    order: steps_pb2.LogOrder | None = None
    #: Why a log that this node has written cannot be opened. `log` is then an empty reader.
    failure: OSError | None = None
    #: If the order says to send the log: the task for that, and its parts. Senders are by place.
    sending: asyncio.Task[None] | None = None
    repairer: Repairer | None = None
    senders: dict[str, Sender] = field(default_factory=dict)
    #: Whether that task has yet to read the index, so that the size of the log is unknown.
    is_loading: bool = False
    #: Whether that task has yet to find all files intact, in a check without senders.
    is_checking: bool = False
    committing: asyncio.Task[None] | None = None
    is_urgent: asyncio.Event = field(default_factory=asyncio.Event)
    changed: Notifier = field(default_factory=Notifier)
    #: As in prism.agent.v1.LogStatus.
    is_awaited: bool = False

    @property
    def required(self) -> list[Sender]:
        """The senders for which answers wait."""
        targets = self.order.targets if self.order and not self.is_opening else ()
        return [self.senders[it.place] for it in targets if not it.is_optional]

    @property
    def sent_segments(self) -> int:
        return min((sender.segments for sender in self.required), default=0)

    def has_copies(self, segments: int, epoch: int) -> bool:
        """Return whether each replica that a recovery may trust has so many segments."""
        order = self.order
        if order is None or not order.is_source or order.epoch < epoch or self.is_opening:
            return False
        if order.holds_answers:
            return False
        is_sent = all(it.segments >= segments and not it.is_listing for it in self.required)
        return is_sent and len(self.log.sizes) >= segments

    @property
    def is_sent(self) -> bool:
        log = self.log
        if isinstance(log, LogWriter) and (log.packs.unconfirmed or not log.is_committed):
            return False
        senders = self.senders.values()
        has_all = all(it.has_caught_up and it.segments >= len(log.sizes) for it in senders)
        return has_all and not self.is_opening

    @property
    def is_opening(self) -> bool:
        if self.order is None:
            return False
        return self.is_loading or len(self.senders) < len(self.order.targets)

    def cancel_order(self) -> None:
        if self.sending is not None:
            self.sending.cancel()
        self.order = self.sending = self.repairer = None
        self.senders = {}
        self.is_loading = self.is_checking = False
        self.changed.notify()


class LogStore:
    """The logs on this node. Call its methods on the event loop, and keep `run` running.

    Args:
        directory: The directory; created if necessary.
        bucket: The object store; None means that this node has none.

    Raises:
        OSError: The directory or the node's key cannot be created.
    """

    def __init__(self, directory: Path, bucket: Bucket | None) -> None:
        self.directory = directory
        self._bucket = bucket
        directory.mkdir(mode=0o700, exist_ok=True)
        if not (path := directory / "key").exists():
            write_atomically(path, Ed25519PrivateKey.generate().private_bytes_raw(), durable=True)
        self._key = Ed25519PrivateKey.from_private_bytes(path.read_bytes())
        self.public_key = self._key.public_key().public_bytes_raw()
        self._channels = ChannelPool(PeerRole.AGENT)
        self._blocking_channels = Channels()
        #: The replicas that other nodes may read, by the tickets of the leader.
        self._tickets: dict[str, LocalReplica | StoredReplica] = {}
        #: By the id of the log and the name of the object store, if any. The latest used is last.
        self._open: dict[tuple[str, str], _OpenLog] = {}
        #: The removals in progress, with the same keys.
        self._removals: dict[tuple[str, str], asyncio.Future[None]] = {}
        #: By id: the latest epoch of each log for which this process has had an order.
        self._epochs: dict[str, int] = {}
        self._group: asyncio.TaskGroup | None = None
        self.traffic = Traffic()
        self._may_free = asyncio.Event()
        #: By owner: held for `_STORE_INTERVAL_S` from the start of a commit.
        self._store_turns = WeakValueDictionary[str, asyncio.Lock]()

    async def run(self) -> None:
        """Commit and send logs until cancelled."""
        try:
            async with asyncio.TaskGroup() as self._group:
                for each in self._open.values():
                    self.commit_soon(each.log)
                try:
                    await self._keep_room()
                finally:
                    self._group = None
        finally:
            self._blocking_channels.close()
            await self._channels.close()

    async def _keep_room(self) -> None:
        while await self._may_free.wait():
            self._may_free.clear()
            logs = (it.log for it in self._open.values())
            writers = {it.id: it for it in logs if isinstance(it, LogWriter)}
            lacking = [it for it in writers.values() if it.lacks_room]
            try:
                if self._bucket is not None and (lacking or is_short(self.directory)):
                    free = partial(free_files, frees_all=bool(lacking))
                    await start_in_thread(
                        free, self.directory, self._bucket, writers, pool=STORE_THREADS
                    )
                for each in lacking:
                    each.lacks_room = False
            except (PrismError, OSError) as error:
                logger.warning("cannot free files of logs", extra={"error": str(error)})
            await asyncio.sleep(_FREE_INTERVAL_S)

    def open(self, wanted: steps_pb2.Log) -> LogReader:
        """Return a log; call its `refresh` before you read. Raises a PrismError or an OSError."""
        return self._find(wanted).log

    def reader(self, wanted: steps_pb2.Log) -> LogReader:
        """Like `open`, but without a cached index, and also for another node. Thread-safe."""
        if wanted.HasField("node"):
            return LogReader(wanted.id, wanted.key, RemoteReplica(self._blocking_channels, wanted))
        return LogReader(wanted.id, wanted.key, self._replica(wanted.id, wanted.store))

    def _find(self, wanted: steps_pb2.Log) -> _OpenLog:
        found = self._find_even_damaged(wanted)
        if found.failure is not None:
            raise OSError(found.failure.errno, found.failure.strerror)
        return found

    def _open_writer(self, found: _OpenLog, size_bytes_min: int) -> None:
        try:
            log = LogWriter(found.log.id, self._key, cast("LocalReplica", found.replica))
            log.refresh(0, size_bytes_min)
        except OSError as error:
            found.failure = error
        except ObjectStoreError as error:
            found.failure = damaged(error.message)
        else:
            found.log = log
            found.failure = None

    def _find_even_damaged(self, wanted: steps_pb2.Log) -> _OpenLog:
        key = wanted.id, wanted.store
        if key in self._removals and not self._removals[key].done():
            raise WrongStateError("it is removing its replica of the log")
        self._removals.pop(key, None)
        if (found := self._open.pop(key, None)) is None:
            idle = [
                at for at, it in self._open.items() if not (it.users or it.order or it.committing)
            ]
            for each in idle[:-_CACHED_MAX]:
                del self._open[each]
            replica = self._replica(*key)
            found = _OpenLog(LogReader(wanted.id, wanted.key, replica), replica)
            if isinstance(replica, LocalReplica) and wanted.key == self.public_key:
                self._open_writer(found, wanted.size_bytes_min)
        elif found.failure is not None and found.sending is None:
            self._open_writer(found, wanted.size_bytes_min)
        self._open[key] = found
        self.commit_soon(found.log)
        return found

    def _replica(self, log_id: str, store: str) -> LocalReplica | StoredReplica:
        if not _ID.fullmatch(log_id):
            raise InvalidArgumentError("log: the id is invalid", field="log")
        if not store:
            stored = StoredReplica(self._bucket, log_id) if self._bucket else None
            return LocalReplica(self.directory / log_id, stored)
        if self._bucket is None or self._bucket.name != store:
            raise ObjectStoreError("the node does not have this object store")
        return StoredReplica(self._bucket, log_id)

    # ── for the sandboxes of this node ──

    def attach(self, log_id: str) -> LogWriter:
        """Return a log of this node, which is incomplete until `detach`. Raises like `open`."""
        found = self._find(steps_pb2.Log(id=log_id, key=self.public_key))
        if not isinstance(found.log, LogWriter):
            raise WrongStateError("this node does not write the log")
        found.users += 1
        return found.log

    def detach(self, log: LogWriter) -> None:
        """Undo `attach`."""
        if (found := self._open.get((log.id, ""))) is not None and found.log is log:
            found.users -= 1

    def commit_soon(self, log: LogReader) -> None:
        """Let the next group commit include all that was appended to a log."""
        found = self._open.get((log.id, ""))
        if found is None or found.log is not log or not isinstance(log, LogWriter):
            return
        if log.packs.unconfirmed and found.sending is not None and not found.is_opening:
            sent = (it.files for it in found.required)
            log.packs.arrived = frozenset(log.packs.unconfirmed).intersection(*sent)
            if log.packs.can_release:
                found.is_urgent.set()
            found.changed.notify()  # new packs need not wait for the commit
        # A node that is getting its own finished log back has packs that it must not list again.
        may_write = found.users or found.sending or not log.packs.unconfirmed
        if may_write and not (log.is_committed or found.committing or self._group is None):
            found.committing = self._group.create_task(self._commit(found, log))

    async def _commit(self, found: _OpenLog, log: LogWriter) -> None:
        while not log.is_committed:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_COMMIT_INTERVAL_S):
                    await found.is_urgent.wait()
                    # Segments go one after the other, so more of them would only make a queue.
                    while any(it.segments < len(log.sizes) for it in found.required):
                        await found.changed.wait()
            async with self._turn_to_commit(found):
                found.is_urgent.clear()
                try:
                    await run_in_thread(log.commit)
                except OSError as error:
                    extra = {"log": log.id, "error": str(error)}
                    logger.warning("cannot commit a log", extra=extra)
                if log.is_committed:
                    # This commit has also served the answers that began to wait meanwhile. They
                    # must not hurry the next one, which may be empty, and would delay a real one.
                    found.is_urgent.clear()
                found.changed.notify()
        found.committing = None

    @contextlib.asynccontextmanager
    async def _turn_to_commit(self, found: _OpenLog) -> AsyncIterator[None]:
        turn = asyncio.Lock()
        interval_s = _URGENT_INTERVAL_S
        if found.order and not all(it.HasField("node") for it in found.order.targets):
            turn = self._store_turns.setdefault(found.order.log.owner, turn)
            interval_s = _STORE_INTERVAL_S
        async with turn:
            end_s = time.monotonic() + interval_s
            yield
            await asyncio.sleep(end_s - time.monotonic())

    def commit_now(self, log: LogWriter) -> None:
        """Like `commit_soon`, for steps that an answer will wait for."""
        if (found := self._open.get((log.id, ""))) is not None and log.must_seal():
            found.is_urgent.set()
        self.commit_soon(log)

    async def wait_for_copies(self, log: LogWriter, stream: str, step: int, epoch: int) -> None:
        """Wait until all required replicas have a stream up to a step, without a time limit.

        If the leader has recorded that there is no second place, this node's disk is enough.

        Args:
            log: A log of this node.
            stream: The id of the stream.
            step: The number of a step that was appended.
            epoch: An epoch of the log since which this node has not been declared lost.

        Raises:
            WrongStateError: The log was removed.
        """
        if (found := self._open.get((log.id, ""))) is not None:
            if len(log.sizes) < log.segments_for(stream, step):
                self.commit_now(log)
            for sender in found.required:
                sender.list_if_old()
        while (found := self._open.get((log.id, ""))) is not None and found.log is log:
            if found.has_copies(segments := log.segments_for(stream, step), epoch):
                if segments and found.users:
                    log.extend_beyond(segments)
                    self.commit_soon(log)
                return
            found.is_awaited = True
            await found.changed.wait()
        raise WrongStateError("the history was removed", reason="HISTORY_FAILED")

    async def flush_all(self, timeout_s: float) -> None:
        """Send all logs to their targets, because the agent stops."""
        async with asyncio.TaskGroup() as group:
            for each in self._open.values():
                each.is_urgent.set()
                group.create_task(_wait(each, partial(_is_sent_or_failing, each), timeout_s))

    def sent_segments(self, log_id: str) -> int:
        """Return how many segments of a log its required targets are known to have."""
        found = self._open.get((log_id, ""))
        return 0 if found is None else found.sent_segments

    def limit_use(self) -> LimitUse:
        """Return the size of the largest index of a log that sandboxes write."""
        logs = (it.log for it in self._open.values() if it.users)
        sizes = (it.index_bytes for it in logs if isinstance(it, LogWriter))
        return LimitUse("log_index", max(sizes, default=0), INDEX_BYTES_MAX)

    # ── for the leader ──

    def set_orders(self, orders: Iterable[steps_pb2.LogOrder]) -> None:
        """Replace the list of the logs that this node receives and sends."""
        if (group := self._group) is None:
            return
        by_id = {it.log.id: it for it in orders}
        for each in self._open.values():
            if each.order is not None and (new := by_id.get(each.log.id)) is not None:
                # The senders can go on with these. They read the order that they began with.
                each.order.secret = new.secret
                each.order.holds_answers = new.holds_answers
                each.order.log.size_bytes_min = new.log.size_bytes_min
            if each.order is not None and each.order != by_id.get(each.log.id):
                each.cancel_order()
        for order in by_id.values():
            try:
                found = self._find_even_damaged(order.log)
            except (WrongStateError, OSError) as error:
                logger.warning(
                    "cannot open a log", extra={"log": order.log.id, "error": str(error)}
                )
                continue
            self._epochs[order.log.id] = max(order.epoch, self._epochs.get(order.log.id, 0))
            if found.order is None and order.is_source:
                found.sending = group.create_task(self._send(found, order))
                found.is_loading = not isinstance(found.log, LogWriter)
                found.is_checking = bool(order.check_ms and not order.targets)
            found.order = found.order or order
            self._on_progress(found)

    async def _send(self, found: _OpenLog, order: steps_pb2.LogOrder) -> None:
        targets = {it.place: self._target(order, it) for it in order.targets}
        replica = cast("LocalReplica", found.replica)
        found.repairer = repairer = Repairer(found.log, replica, [*targets.values()])
        backoff = Backoff(_RESTORE_PAUSE_MIN_S, _RESTORE_PAUSE_MAX_S)
        has_all_copies = False
        while not await self._load(found, order.log.size_bytes_min):
            repairer.lacks_good_copy |= has_all_copies
            with contextlib.suppress(PrismError, OSError):
                has_all_copies = await repairer.restore_all()
            await asyncio.sleep(backoff.next_s())
        found.is_loading = False
        found.repairer = repairer = Repairer(found.log, replica, [*targets.values()])
        if found.is_checking:
            with contextlib.suppress(PrismError, OSError):  # `status` reports the damage
                await repairer.check()
                found.is_checking = False
        on_progress = partial(self._on_progress, found)
        async with asyncio.TaskGroup() as group:
            for place, target in targets.items():
                sender = Sender(repairer, target, order, found.changed, self.traffic, on_progress)
                found.senders[place] = sender
                group.create_task(sender.run())
            on_progress()  # perhaps no target is required

    async def _load(self, found: _OpenLog, size_bytes_min: int) -> bool:
        """Read the index of a log. Return False if the replica is too damaged for that."""
        if found.failure is not None:
            self._open_writer(found, size_bytes_min)
        elif not isinstance(found.log, LogWriter):
            try:
                await run_in_thread(found.log.refresh, 0, size_bytes_min)
            except (PrismError, OSError):
                return False
        return found.failure is None

    def _on_progress(self, found: _OpenLog) -> None:
        self.commit_soon(found.log)
        if found.is_awaited and found.is_sent:
            found.is_awaited = False
        found.changed.notify()
        if self._bucket is not None:
            self._may_free.set()

    def _target(self, order: steps_pb2.LogOrder, target: steps_pb2.LogTarget) -> Target:
        if target.HasField("node"):
            return NodeTarget(self._channels, order, target)
        return StoreTarget(partial(self._replica, order.log.id, target.place.partition(":")[2]))

    def status(self, log_id: str) -> steps_pb2.LogStatus:
        """Return how far a log was sent. Without an order, the epoch is 0."""
        if (found := self._open.get((log_id, ""))) is None or found.order is None:
            return steps_pb2.LogStatus()
        log = found.log
        is_complete = found.is_sent and not (found.users or found.failure)
        status = steps_pb2.LogStatus(
            epoch=found.order.epoch, is_complete=is_complete, size_bytes=log.size_bytes
        )
        for place, sender in found.senders.items():
            target = status.targets[place]
            target.segments = sender.segments
            target.problem = sender.problem or ""
            is_usable = sender in found.required or sender.keeps_up
            target.has_caught_up = sender.has_caught_up and is_usable
        status.is_awaited = found.is_awaited
        status.is_damaged = found.repairer is not None and found.repairer.has_failed
        lacks_good_copy = found.repairer is not None and found.repairer.lacks_good_copy
        status.has_lost_data = lacks_good_copy or bool(log.losses)
        if found.is_opening:
            return status
        if not found.is_checking and all(it.is_checked for it in found.senders.values()):
            status.checked_ms = found.order.check_ms
        # A new sender first has to ask what its target has.
        if all(it.is_informed for it in found.senders.values()):
            packs = log.packs.unconfirmed if isinstance(log, LogWriter) else ()
            sent = min((it.segments for it in found.senders.values()), default=0)
            oldest = (sent, *sorted(packs)[:1])
            times_s = map(cast("LocalReplica", found.replica).time_of, oldest)
            since_s = min(filter(None, times_s), default=0)
            status.lag_ms = max(0, int(1000 * (time.time() - since_s))) if since_s else 0
        return status

    def remove(self, order: steps_pb2.LogOrder) -> bool:
        """Remove a replica in the background. Return True when that is done."""
        key = log_id, store = order.log.id, order.log.store
        if (removal := self._removals.get(key)) is not None:
            return removal.done() and self._removals.pop(key).exception() is None
        if order.epoch < self._epochs.get(log_id, 0):
            return False  # a late order: the replica is needed again
        found = self._open.pop(key, None)
        if not store:
            self._epochs.pop(log_id, None)
        if found is not None:
            found.cancel_order()
            if found.committing is not None:
                found.committing.cancel()

        def remove() -> None:
            if found is not None and isinstance(found.log, LogWriter):
                found.log.close()
            (self._replica(*key) if found is None else found.replica).remove()

        def forget(done: asyncio.Future[None]) -> None:
            if self._removals.get(key) is done:
                self._removals.pop(key).exception()

        loop = asyncio.get_running_loop()
        threads = STORE_THREADS if store else None
        self._removals[key] = removal = start_in_thread(remove, pool=threads)
        removal.add_done_callback(lambda done: loop.call_later(_RESULT_KEPT_S, forget, done))
        return False

    async def write_draft(self, log_id: str, write: Callable[[LogWriter], None]) -> None:
        """Fill an empty log in a thread. Raises a PrismError or an OSError."""
        log = self.attach(log_id)
        try:
            # Without an order, nobody would remove what a late call writes.
            found = self._open[log_id, ""]
            await _wait(found, lambda: found.order is not None, _ORDER_WAIT_S)
            if found.order is None or found.users > 1 or log.size_bytes:
                raise WrongStateError("the leader has not told it of an empty log")
            start = partial(start_in_thread, pool=_DRAFT_WRITERS)
            await run_stoppable(start, partial(write, log))
            # Otherwise a crash of the machine could leave a shorter copy, which looks complete.
            await start(log.commit)
            found.changed.notify()
        finally:
            self.detach(log)

    def allow_reads(self, wanted: steps_pb2.Log, ticket: str) -> None:
        """Let the node that has a ticket read a log for a while. Raises like `open`."""
        self._tickets[ticket] = self._find(wanted).replica
        asyncio.get_running_loop().call_later(_TICKET_S, self._tickets.pop, ticket, None)

    # ── for other nodes ──

    def read(self, ticket: str, places: Sequence[Place]) -> steps_pb2.ReadSegmentsResponse:
        """Answer ReadSegments. Blocking and thread-safe. Raises a PrismError or an OSError."""
        if (replica := self._tickets.get(ticket)) is None:
            raise NotFoundError("there is no such ticket")
        if len(places) > READ_PLACES_MAX or sum(it.size for it in places) > READ_BYTES_MAX:
            raise InvalidArgumentError("places: they are too many or too large", field="places")
        sizes = None if places else encode_sizes(replica.sizes())
        return steps_pb2.ReadSegmentsResponse(parts=[*replica.read(places)], sizes=sizes)

    async def list_received(self, log_id: str, epoch: int) -> steps_pb2.FileSizes:
        """Return the files of a replica. Raises a PrismError or an OSError."""
        return encode_sizes(await run_in_thread(self._receiving(log_id, epoch).replica.sizes))

    async def read_received(self, log_id: str, secret: bytes, number: int) -> bytes:
        """Return a file to a node with another replica. Raises a PrismError or an OSError."""
        found = self._receiving(log_id, 0)
        if not (secret and found.order and secrets.compare_digest(secret, found.order.secret)):
            raise WrongStateError("the leader has not told it of the log yet")
        replica = cast("LocalReplica", found.replica)
        return await on_disk(number, partial(replica.read_file, number, from_disk=True))

    async def receive(self, log_id: str, epoch: int, number: int, data: bytes) -> None:
        """Store a file that the log's writer has signed. Raises a PrismError or an OSError."""
        found = self._receiving(log_id, epoch)
        await on_disk(number, check_segment, data, log_id, number, found.log.key)
        if isinstance(found.log, LogWriter) and found.log.files().get(number) != len(data):
            if found.users:
                return
            # This node gets back a finished log whose replica it had given up.
            found.log = LogReader(log_id, found.log.key, found.replica)
        replica = cast("LocalReplica", self._receiving(log_id, epoch).replica)
        if number and not (is_pack(number) or replica.has(number - 1)):
            raise damaged("a replica has lost segments")  # the sender begins again
        await on_disk(number, replica.write, number, data)

    def _receiving(self, log_id: str, epoch: int) -> _OpenLog:
        found = self._open.get((log_id, ""))
        if found is None or found.order is None or found.order.epoch < epoch:
            raise WrongStateError("the leader has not told it of the log yet")
        return found


def in_thread(
    log: LogReader, work: Callable[..., _Result], *arguments: object
) -> asyncio.Future[_Result]:
    """Run a function that reads a log. Cancelling does not stop it."""
    threads = _LOCAL_READERS if isinstance(log.replica, LocalReplica) else _REMOTE_READERS
    return start_in_thread(work, *arguments, pool=threads)


def _is_sent_or_failing(found: _OpenLog) -> bool:
    return found.is_sent or any(sender.problem for sender in found.senders.values())


async def _wait(found: _OpenLog, is_done: Callable[[], bool], timeout_s: float) -> None:
    """Wait for a condition, unless the log has no target."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not is_done() and (found.users if found.order is None else found.order.targets):
                await found.changed.wait()
