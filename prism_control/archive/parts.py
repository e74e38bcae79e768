"""The format of a part: a list of episodes in MessagePack, compressed with zstd."""

import functools
import hashlib
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
import zstandard
from prism.agent.v1.steps_pb2 import StreamSummary
from prism.sandbox.v1.sandbox_pb2 import SandboxSpec

from prism_contract.causes import DATA_UNAVAILABLE, LEASE_EXPIRED
from prism_contract.limits import MIB
from prism_control.state.histories import HistoryRow

#: A part fits into one gRPC message.
PART_BYTES_MAX: Final = 3 * MIB


class Episode(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A history with what its nodes have said about its steps.

    Attributes:
        image: The name of its image for users.
        summaries: For each stream, an encoded prism.agent.v1.StreamSummary.
    """

    row: HistoryRow
    image: str
    summaries: tuple[bytes, ...]


class Facts(msgspec.Struct, gc=False, kw_only=True):
    """An episode as a row of the index. Most fields are as in prism.history.v1.History.

    Attributes:
        paths: As `changed_paths` in prism.agent.v1.StreamSummary.
        lacks_paths: Whether it may have changed other paths too.
        part: The number of its part in the index; -1 if it is not archived.
    """

    sandbox_id: str
    sandbox_name: str
    owner: str
    image: str
    create_ms: int
    update_ms: int
    expire_ms: int | None
    labels: dict[str, str]
    scores: dict[str, float]
    metadata: dict[str, str]
    parent_id: str | None
    parent_step: int | None
    cluster_fault: str
    recoveries: int
    noticed_recoveries: int = 0
    resumed_recoveries: int = 0
    turns: int = 0
    last_step: int = 0
    commands: int = 0
    failed_commands: int = 0
    gaps: int = 0
    last_exit_code: int | None = None
    data_bytes: int = 0
    cpu_us: int = 0
    peak_memory_bytes: int = 0
    paths: list[str] = []
    lacks_paths: bool = False
    warning: str = ""
    part: int = -1
    position: int = 0


encode_episode: Final = msgspec.msgpack.encode
decode_episode: Final = msgspec.msgpack.Decoder(Episode).decode


def encode_part(episodes: Iterable[Episode]) -> bytes:
    """Return a part."""
    return zstandard.compress(msgspec.msgpack.encode([*map(encode_episode, episodes)]), 6)


def split_part(data: bytes) -> Sequence[bytes]:
    """Return the encoded episodes of a part whose digest was checked."""
    return msgspec.msgpack.decode(zstandard.decompress(data), type=list[bytes])


def content_bytes_of(data: bytes) -> int:
    """Return the size of a part without compression."""
    return zstandard.frame_content_size(data)


def digest_of(data: bytes) -> bytes:
    """Return the `PartRow.digest` of a part."""
    return hashlib.sha256(data).digest()


def facts_of(episode: Episode) -> Facts:
    """Add up the streams of an episode."""
    row = episode.row
    parent_id, parent_step = _parent_in(row.spec.for_agent)
    facts = Facts(
        sandbox_id=row.id,
        sandbox_name=row.name,
        owner=row.owner,
        image=episode.image,
        create_ms=row.create_ms,
        update_ms=row.create_ms,
        expire_ms=row.expire_ms or None,
        labels=dict(row.spec.labels),
        scores=dict(row.scores),
        metadata=dict(row.metadata),
        parent_id=parent_id,
        parent_step=parent_step,
        cluster_fault=row.cluster_fault,
        recoveries=row.recoveries,
    )
    # The time on one node can have several streams and notices.
    noticed_epochs: set[int] = set()
    resumed_epochs: set[int] = set()
    for position, stream in enumerate(map(StreamSummary.FromString, episode.summaries)):
        if stream.has_notice:
            noticed_epochs.add(row.streams[position].placed_epoch)
        if stream.has_resumed and noticed_epochs:
            # The continuing command answers the latest notice, even if it has run on a later node.
            resumed_epochs.add(max(noticed_epochs))
        facts.warning = facts.warning or stream.problem
        facts.lacks_paths |= stream.has_unknown_changes or bool(facts.warning)
        if stream.steps:
            _add_stream(facts, stream)
    facts.noticed_recoveries = min(len(noticed_epochs - resumed_epochs), row.recoveries)
    facts.resumed_recoveries = min(len(resumed_epochs), row.recoveries - facts.noticed_recoveries)
    return facts


def _add_stream(facts: Facts, stream: StreamSummary) -> None:
    facts.update_ms = max(facts.update_ms, stream.update_ms)
    facts.last_step = max(facts.last_step, stream.last_step)
    facts.gaps += stream.last_step + 1 - stream.first_step - stream.steps_with_files
    facts.data_bytes += stream.size_bytes
    facts.turns += stream.turns
    facts.paths = [*dict.fromkeys((*facts.paths, *stream.changed_paths))]
    if stream.commands:
        facts.commands += stream.commands
        facts.failed_commands += stream.failed_commands
        facts.last_exit_code = stream.last_exit_code if stream.HasField("last_exit_code") else None
        facts.cpu_us += stream.cpu_us
        facts.peak_memory_bytes = max(facts.peak_memory_bytes, stream.peak_memory_bytes)
        facts.cluster_fault = facts.cluster_fault or DATA_UNAVAILABLE * stream.lacked_data
        if stream.lacked_lease and not facts.cluster_fault:
            facts.cluster_fault = LEASE_EXPIRED


@functools.lru_cache(16)
def _parent_in(spec: bytes) -> tuple[str, int] | tuple[None, None]:
    parent = SandboxSpec.FromString(spec).parent
    return (parent.sandbox_id, parent.step) if parent.sandbox_id else (None, None)
