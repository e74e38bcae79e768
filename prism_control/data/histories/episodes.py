"""Finds histories in the replicated state and in the archive, and searches both."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from msgspec.structs import replace
from prism.agent.v1.steps_pb2 import StreamSummary
from prism.history.v1 import history_pb2 as pb

from prism_contract.errors import NodeUnreachableError
from prism_contract.image_names import SNAPSHOT, add_owner, without_owner
from prism_contract.limits import KIB, MIB
from prism_contract.names import HOST_IMAGE, validate_labels
from prism_control.archive.parts import Episode, decode_episode, encode_episode
from prism_control.archive.protocol import Method, Query, Reply
from prism_control.calls.context import ApiContext
from prism_control.data.histories import readers
from prism_control.state.archive_commands import Archived
from prism_control.state.histories import HistoryRow, Stream
from prism_control.state.machine import Machine
from prism_daemon_base.loop_turns import collect

#: The cache of summaries is emptied when it grows beyond this size.
_CACHE_BYTES_MAX: Final = 16 * MIB
#: Estimated memory that a cached summary takes besides its encoded bytes.
_CACHE_ITEM_BYTES: Final = 600
#: How long a search waits for nodes. It then answers with a warning.
_NODES_TIMEOUT_S: Final = 10.0
#: Searches of one owner that run at the same time. Each has a copy of the owner's rows.
_SEARCHES_MAX: Final = 4
#: After summaries of this size, "/" stands for the paths of the further streams of a history.
_SUMMARIES_BYTES_MAX: Final = 32 * KIB
_Request = pb.ListHistoriesRequest | pb.SummarizeHistoriesRequest | pb.CountHistoriesRequest


class Found(NamedTuple):
    """A history, and its place if it is archived."""

    row: HistoryRow
    archived: Archived | None = None


async def find_history(api: ApiContext, owner: str, reference: str) -> Found | None:
    """Return the history with an id, or else the latest one with a name.

    Raises:
        PrismError: The index has failed, or lacks a part that may have the history.
    """
    histories = api.machine().histories
    now_ms = api.expiry_time_ms()
    rows = histories.of_owner(owner)
    if reference in rows:
        return Found(rows[reference])
    found = [Found(it) for it in rows.values() if it.name == reference]
    parts = histories.archive.of_owner(owner)
    if parts and parts[-1].create_ms >= max((it.row.create_ms for it in found), default=0):
        reply = await api.index.ask(Query("find", reference.encode(), owner, now_ms, parts))
        for part_id, position, data in reply.found:
            row = decode_episode(data).row
            found.append(Found(row, Archived(part_id, position, row)))
            if row.id == reference:
                return found[-1]
        missing = set(reply.parts)
        since_ms = max((it.row.create_ms for it in found), default=0)
        later = (it.id for it in parts if it.id in missing and it.create_ms >= since_ms)
        # Even a lost part may have the sandbox that a name means, so an older one must not answer.
        if missing and any(found or not _is_lost(api.machine(), it) for it in later):
            text = "the history may be in a part of the archive that is not indexed yet: try again"
            if found:
                text += ", or use the id of the sandbox"
            raise NodeUnreachableError(text, reason="INDEX_INCOMPLETE", retry_after_s=1.0)
    return max(found, key=lambda it: it.row.create_ms, default=None)


def _is_lost(machine: Machine, part_id: str) -> bool:
    log = machine.histories.logs.find(part_id)
    return log is not None and not (log.store or any(map(machine.node, log.holders)))


def image_name(machine: Machine, history: HistoryRow) -> str:
    """Return the name of the latest image of a history's sandbox, with its owner."""
    if not history.spec.image.startswith(SNAPSHOT):
        return history.spec.image
    row = machine.catalogue.rows.get(history.image)
    return add_owner(history.owner, HOST_IMAGE) if row is None else row.name


def episode_of(machine: Machine, row: HistoryRow, summaries: Mapping[Stream, bytes]) -> Episode:
    """Join a history with the encoded summaries of its streams. Thread-safe."""
    image = without_owner(image_name(machine, row))
    own = []
    size_bytes = 0
    for data in (summaries[it] for it in row.streams):
        size_bytes += len(data)
        own.append(data if size_bytes <= _SUMMARIES_BYTES_MAX else _shortened(data))
    return Episode(row, image, tuple(own))


def _shortened(data: bytes) -> bytes:
    summary = StreamSummary.FromString(data)
    if summary.changed_paths:
        summary.changed_paths[:] = ["/"]
    return summary.SerializeToString()


def encoded(summaries: Mapping[Stream, StreamSummary]) -> dict[Stream, bytes]:
    """Return summaries for `episode_of`."""
    return {stream: it.SerializeToString() for stream, it in summaries.items()}


def streams_of(rows: Iterable[HistoryRow]) -> list[Stream]:
    """Return the streams of some histories."""
    return [stream for row in rows for stream in row.streams]


@dataclass(slots=True)
class Missing:
    """Why a search may be incomplete.

    Attributes:
        faults: What the cluster could not read.
        limits: What was not kept, or is too much for one search.
    """

    faults: list[str] = field(default_factory=list)
    limits: list[str] = field(default_factory=list)

    @property
    def warning(self) -> str:
        """All reasons; empty if the search is complete."""
        return "; ".join(self.faults + self.limits)

    @property
    def is_limited(self) -> bool:
        """Whether there are only limits."""
        return bool(self.limits) and not self.faults


class Searcher:
    """Gives the index what only the state and the nodes know, and lets it answer."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: The encoded summaries of streams that cannot change any more.
        self._finished = dict[Stream, bytes]()
        #: Estimated memory of `_finished`, with the overhead of each item.
        self._finished_bytes = 0
        self._turns = WeakValueDictionary[str, asyncio.Semaphore]()

    async def search(self, method: Method, owner: str, request: _Request) -> tuple[Reply, Missing]:
        """Return the reply of the index, and why it may be incomplete. Raises a PrismError."""
        async with self._turns.setdefault(owner, asyncio.Semaphore(_SEARCHES_MAX)):
            return await self._search(method, owner, request)

    async def _search(self, method: Method, owner: str, request: _Request) -> tuple[Reply, Missing]:
        labels = set(validate_labels(request.label_selector, "label_selector").items())
        machine = self._api.machine()
        now_ms = self._api.expiry_time_ms()
        # Both are read at one moment, so each history is in exactly one of them.
        rows = [*machine.histories.of_owner(owner).values()]
        parts = machine.histories.archive.of_owner(owner)
        if not (rows or parts) and isinstance(request, pb.CountHistoriesRequest):
            return Reply(), Missing()
        are_wanted = await collect(
            (it.streams or it.expire_ms) and labels <= {*it.spec.labels} for it in rows
        )
        rows = list(compress(rows, are_wanted))
        pattern = getattr(request, "changed", "")
        summaries = await self._summarize(rows, with_paths=bool(pattern))
        episodes = (encode_episode(episode_of(machine, it, summaries)) for it in rows)
        recent = await collect(episodes)
        query = Query(method, request.SerializeToString(), owner, now_ms, parts, recent)
        missing = Missing()
        if pattern and not isinstance(request, pb.CountHistoriesRequest):
            query.matches, missing = await self._ask_nodes(query, request)
        reply = await self._api.index.ask(query)
        if parts_left := set(reply.parts):
            count = sum(it.remaining for it in parts if it.id in parts_left)
            why = ", and some could not be read" if parts_left & self._api.index.unreadable else ""
            missing.faults.append(f"up to {count:,} archived histories are not indexed yet{why}")
        if reply.warning:
            missing.faults.append(reply.warning)
        return reply, missing

    async def _summarize(
        self, rows: Sequence[HistoryRow], *, with_paths: bool
    ) -> dict[Stream, bytes]:
        """Return the summaries of all streams."""
        ended = streams_of(it for it in rows if it.expire_ms)
        summaries = {it: self._finished[it] for it in ended if it in self._finished}
        missing = [it for it in ended if it not in summaries]
        running = streams_of(it for it in rows if not it.expire_ms)
        final, others = await asyncio.gather(
            readers.summarize(self._api, missing, _NODES_TIMEOUT_S, with_paths=True),
            readers.summarize(self._api, running, _NODES_TIMEOUT_S, with_paths=with_paths),
        )
        summaries.update(
            await collect((key, it.SerializeToString()) for key, it in (final | others).items())
        )
        if self._finished_bytes > _CACHE_BYTES_MAX:
            self._finished = {}
            self._finished_bytes = 0
        for stream, summary in final.items():
            if not (summary.problem or summary.unsent_steps):
                self._finished[stream] = summaries[stream]
                self._finished_bytes += _CACHE_ITEM_BYTES + len(summaries[stream])
        return summaries

    async def _ask_nodes(
        self, query: Query, request: pb.ListHistoriesRequest | pb.SummarizeHistoriesRequest
    ) -> tuple[list[str], Missing]:
        """Search the steps where the index has only a directory. Return the ids that match."""
        selection = pb.ListHistoriesRequest(
            label_selector=request.label_selector, filter=request.filter, changed=request.changed
        )
        query = replace(query, method="undecided", request=selection.SerializeToString())
        reply = await self._api.index.ask(query)
        rows = await collect(decode_episode(it[2]).row for it in reply.found)
        found = await readers.summarize(
            self._api, streams_of(rows), _NODES_TIMEOUT_S, changed=request.changed
        )
        matches = []
        unread = []
        unrecorded = []
        missing = Missing()
        for row in rows:
            own = [found[it] for it in row.streams]
            if any(it.has_match for it in own):
                matches.append(row.id)
            elif any(it.problem for it in own):
                unread.append(f"{row.id}: {max(it.problem for it in own)}")
            elif any(it.has_unknown_changes for it in own):
                unrecorded.append(f"{row.id}: not all of its changes were recorded")
        for unknown, reasons in ((unread, missing.faults), (unrecorded, missing.limits)):
            if unknown:
                reasons.append(f"{len(unknown):,} more may have changed such a path ({unknown[0]})")
        if reply.parts:
            missing.faults.append("the steps of some archived histories were not searched")
        if reply.total > len(rows):
            missing.limits.append(
                f"{reply.total - len(rows):,} histories with very many changes were not searched "
                "completely: begin the pattern with a longer directory, or select fewer histories"
            )
        return matches, missing
