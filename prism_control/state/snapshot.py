"""Encoding of snapshots: all rows as a stream of bytes, written from an immutable view.

The stream consists of frames: kind (1 byte), length of the body (4 bytes, big-endian), body. The
first frame is the header. Each of the following frames is a msgpack array of rows of one kind. The
last frame is END, so that an incomplete stream is detected. Unknown kinds of frames are refused. A
snapshot with a newer command version is refused too, because its rows may have more fields. Written
chunks end at a frame boundary; the reader accepts chunks that are split anywhere.

PENDING sandboxes of one shape have the same explanation, which is written only once. The same goes
for a large spec of stored answers, because the limit of the request ids counts it only once.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import force_setattr, replace

from prism_contract.data_format import format_problem
from prism_contract.errors import PrismError
from prism_control.state.archive import ArchivePin, PartRow
from prism_control.state.commands import VERSION
from prism_control.state.histories import HistoryRow
from prism_control.state.joining import Admission, JoinToken
from prism_control.state.logs import LogRow
from prism_control.state.model import PlacementRefusal, SandboxRow
from prism_control.state.moves import MoveRow
from prism_control.state.node_groups import InstanceRow, NodeGroupRow
from prism_control.state.nodes import NodeRow, ReportedObject
from prism_control.state.objects import Lease, NodeReport, SavedRow, Series
from prism_control.state.projects import ProjectRow
from prism_control.state.regions import RegionAccess, RegionRow
from prism_control.state.requests import LARGE_SPEC_BYTES
from prism_control.state.results import Created, Ok, RequestRow
from prism_control.state.secrets import RegistryLogin, SecretRow
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import Spec
from prism_control.state.stored import Folder, Hold, StoredCopy
from prism_control.state.tokens import AccessState
from prism_control.state.usage import NodeTotals, UsageRow
from prism_control.state.volumes import VolumeRow

#: A frame ends when it has reached this size. Even with one more row it fits into a message.
_FRAME_BYTES: Final = 256 * 1024
#: Maximum ids in the frame of an explanation or of a spec.
_IDS_MAX: Final = 4096
#: Maximum length of a frame. A higher value means that the data is corrupt, and the reader must not
#: wait for more bytes.
_BODY_BYTES_MAX: Final = 64 * 1024 * 1024
_PREFIX: Final = struct.Struct(">BI")
_ARRAY32: Final = struct.Struct(">BI")


class SnapshotError(PrismError):
    """The data is not a snapshot of a version that this member can read."""

    reason = "SNAPSHOT"


class SnapshotView(Struct, frozen=True):
    """All rows at one applied index. It is immutable, so another thread may encode it."""

    index: int
    revision: int
    now_ms: int
    sandboxes: Sequence[SandboxRow]
    nodes: Sequence[NodeRow]
    requests: Sequence[RequestRow]
    command_version: int = 1
    registry_logins: Sequence[RegistryLogin] = ()
    #: The tokens, in one item; empty if there has never been one.
    access: Sequence[AccessState] = ()
    projects: Sequence[ProjectRow] = ()
    volumes: Sequence[VolumeRow] = ()
    secrets: Sequence[SecretRow] = ()
    usage: Sequence[UsageRow] = ()
    node_totals: Sequence[NodeTotals] = ()
    node_groups: Sequence[NodeGroupRow] = ()
    instances: Sequence[InstanceRow] = ()
    regions: Sequence[RegionRow] = ()
    region_access: Sequence[RegionAccess] = ()
    join_tokens: Sequence[JoinToken] = ()
    admissions: Sequence[Admission] = ()
    saved: Sequence[SavedRow] = ()
    leases: Sequence[Lease] = ()
    series: Sequence[Series] = ()
    awaited: Sequence[ReportedObject] = ()
    node_reports: Sequence[NodeReport] = ()
    moves: Sequence[MoveRow] = ()
    stored: Sequence[StoredCopy] = ()
    uploads: Sequence[Folder] = ()
    garbage: Sequence[Folder] = ()
    logs: Sequence[LogRow] = ()
    histories: Sequence[HistoryRow] = ()
    parts: Sequence[PartRow] = ()
    archive_pins: Sequence[ArchivePin] = ()
    holds: Sequence[Hold] = ()


class Header(Struct, frozen=True, array_like=True):
    """The first frame. The counts are compared with the number of rows at the end."""

    command_version: int
    index: int
    revision: int
    now_ms: int
    sandboxes: int
    nodes: int
    requests: int


#: The kind of the first frame. It has no rows.
_HEADER: Final = 1
#: The kind of a frame with the scheduler's refusals, and the sandboxes to which they apply.
_EXPLANATION: Final = 2
#: The kind of the last frame, which is empty.
_END: Final = 3
#: The kind of a frame with a large spec, and the request ids whose answers have it.
_LARGE_SPEC: Final = 45
#: Stands for a large spec in the frames of stored answers.
_NO_SPEC: Final = Spec("", 0, 0, 0, 0)
#: The other kinds, in their order: the field of `SnapshotView`, and the type of its rows.
_ROWS: Final[dict[int, tuple[str, type[Struct]]]] = {
    4: ("sandboxes", SandboxRow),
    5: ("nodes", NodeRow),
    6: ("requests", RequestRow),
    7: ("registry_logins", RegistryLogin),
    8: ("access", AccessState),
    9: ("projects", ProjectRow),
    10: ("volumes", VolumeRow),
    11: ("secrets", SecretRow),
    12: ("usage", UsageRow),
    13: ("node_totals", NodeTotals),
    14: ("node_groups", NodeGroupRow),
    15: ("instances", InstanceRow),
    16: ("regions", RegionRow),
    17: ("region_access", RegionAccess),
    20: ("join_tokens", JoinToken),
    21: ("admissions", Admission),
    30: ("saved", SavedRow),
    32: ("node_reports", NodeReport),
    33: ("stored", StoredCopy),
    34: ("uploads", Folder),
    35: ("garbage", Folder),
    37: ("leases", Lease),
    38: ("series", Series),
    39: ("awaited", ReportedObject),
    40: ("moves", MoveRow),
    41: ("logs", LogRow),
    42: ("histories", HistoryRow),
    43: ("parts", PartRow),
    44: ("archive_pins", ArchivePin),
    46: ("holds", Hold),
}


class _Explained(Struct, frozen=True, array_like=True):
    refusals: tuple[PlacementRefusal, ...]
    sandbox_ids: list[str]


class _LargeSpec(Struct, frozen=True, array_like=True):
    spec: Spec
    request_ids: list[str]


_encoder: Final = msgspec.msgpack.Encoder()
_headers: Final = msgspec.msgpack.Decoder(Header)
_rows: Final = {
    kind: msgspec.msgpack.Decoder(list[row])  # type: ignore[valid-type]
    for kind, (_, row) in _ROWS.items()
}
_explained: Final = msgspec.msgpack.Decoder(_Explained)
_large_specs: Final = msgspec.msgpack.Decoder(_LargeSpec)


def encode_snapshot(view: SnapshotView) -> Iterator[bytes]:
    """Yield the snapshot in chunks of about 256 KiB, without a second copy of the whole data."""
    yield _frame(
        _HEADER,
        _encoder.encode(
            Header(
                command_version=view.command_version,
                index=view.index,
                revision=view.revision,
                now_ms=view.now_ms,
                sandboxes=len(view.sandboxes),
                nodes=len(view.nodes),
                requests=len(view.requests),
            )
        ),
    )
    groups: dict[tuple[PlacementRefusal, ...], list[str]] = {}
    large_specs: dict[Spec, list[str]] = {}
    for kind, (field, _) in _ROWS.items():
        rows = getattr(view, field)
        if field == "sandboxes":
            rows = _extract_explanations(rows, groups)
        elif field == "requests":
            rows = _extract_large_specs(rows, large_specs)
        yield from _frames(kind, rows)
    for refusals, ids in groups.items():
        for begin in range(0, len(ids), _IDS_MAX):
            body = _encoder.encode(_Explained(refusals, ids[begin : begin + _IDS_MAX]))
            yield _frame(_EXPLANATION, body)
    for spec, ids in large_specs.items():
        for begin in range(0, len(ids), _IDS_MAX):
            body = _encoder.encode(_LargeSpec(spec, ids[begin : begin + _IDS_MAX]))
            yield _frame(_LARGE_SPEC, body)
    yield _frame(_END, b"")


def decode_snapshot(chunks: Iterable[bytes]) -> SnapshotView:
    """Decode the output of `encode_snapshot`; the chunks may be split anywhere.

    Raises:
        SnapshotError: The data is incomplete, corrupt, or from a newer release.
    """
    frames = _read_frames(chunks)
    try:
        return _assemble(frames)
    except msgspec.DecodeError as error:
        raise SnapshotError(f"a row of the snapshot cannot be decoded: {error}") from error


def _assemble(frames: Iterator[tuple[int, bytes]]) -> SnapshotView:
    kind, body = next(frames, (0, b""))
    if kind != _HEADER:
        raise SnapshotError("the snapshot does not start with a header")
    header = _headers.decode(body)
    if problem := format_problem(header.command_version, VERSION):
        raise SnapshotError(f"the state {problem}")
    rows: dict[str, list[Any]] = {field: [] for field, _ in _ROWS.values()}
    by_id: dict[str, SandboxRow] = {}
    requests: dict[str, RequestRow] = {}
    specs: dict[Spec, Spec] = {}
    for kind, body in frames:
        if kind in _ROWS:
            decoded = _rows[kind].decode(body)
            _share_specs(decoded, specs)
            rows[_ROWS[kind][0]] += decoded
        elif kind == _EXPLANATION:
            by_id = by_id or {row.id: row for row in rows["sandboxes"]}
            _restore_explanations(_explained.decode(body), by_id)
        elif kind == _LARGE_SPEC:
            requests = requests or {row.request_id: row for row in rows["requests"]}
            _restore_large_spec(_large_specs.decode(body), requests, specs)
        elif kind == _END:
            break
        else:
            raise SnapshotError(f"the snapshot has a frame of unknown kind {kind}")
    else:
        raise SnapshotError("the snapshot is incomplete: its end is missing")
    counts = (len(rows["sandboxes"]), len(rows["nodes"]), len(rows["requests"]))
    if counts != (header.sandboxes, header.nodes, header.requests):
        raise SnapshotError("the number of rows in the snapshot does not match its header")
    _share_names(rows["sandboxes"], rows["requests"])
    return SnapshotView(
        index=header.index,
        revision=header.revision,
        now_ms=header.now_ms,
        command_version=header.command_version,
        **rows,
    )


def _extract_explanations(
    rows: Iterable[SandboxRow], groups: dict[tuple[PlacementRefusal, ...], list[str]]
) -> Iterator[SandboxRow]:
    for row in rows:
        if row.placement:
            groups.setdefault(row.placement, []).append(row.id)
            yield replace(row, placement=())
        else:
            yield row


def _restore_explanations(explained: _Explained, by_id: dict[str, SandboxRow]) -> None:
    for key in explained.sandbox_ids:
        row = by_id.get(key)
        if row is None:
            raise SnapshotError(f"the snapshot has an explanation for {key!r}, but no such sandbox")
        # Changing the frozen row is safe, because nothing else uses it yet.
        force_setattr(row, "placement", explained.refusals)


def _extract_large_specs(
    rows: Iterable[RequestRow], request_ids: dict[Spec, list[str]]
) -> Iterator[RequestRow]:
    for row in rows:
        if (spec := row.spec) is None or spec_bytes(spec) < LARGE_SPEC_BYTES:
            yield row
            continue
        request_ids.setdefault(spec, []).append(row.request_id)
        if isinstance(row.answer, Ok):
            yield replace(row, answer=Ok(replace(row.answer.sandbox, spec=_NO_SPEC)))
        else:
            yield replace(row, answer=replace(row.answer, spec=_NO_SPEC))


def _restore_large_spec(
    large: _LargeSpec, requests: dict[str, RequestRow], specs: dict[Spec, Spec]
) -> None:
    spec = specs.setdefault(large.spec, large.spec)
    for key in large.request_ids:
        row = requests.get(key)
        if row is None or row.spec is None:
            raise SnapshotError(f"the snapshot has a spec for {key!r}, but no such answer")
        holder = row.answer.sandbox if isinstance(row.answer, Ok) else row.answer
        force_setattr(holder, "spec", spec)


def _share_specs(rows: Iterable[Struct], specs: dict[Spec, Spec]) -> None:
    """Share equal specs between sandboxes and stored answers."""
    for row in rows:
        holder = row.answer if isinstance(row, RequestRow) else row
        if isinstance(holder, Ok):
            holder = holder.sandbox
        if isinstance(holder, (SandboxRow, Created)):
            force_setattr(holder, "spec", specs.setdefault(holder.spec, holder.spec))


def _share_names(sandboxes: list[SandboxRow], requests: list[RequestRow]) -> None:
    """Share the id and the name of a sandbox with the answer to its create."""
    by_id = {row.id: row for row in sandboxes}
    for request in requests:
        answer = request.answer
        if isinstance(answer, Created):
            known = by_id.get(answer.sandbox_id)
            if known is not None:
                force_setattr(answer, "sandbox_id", known.id)
                force_setattr(answer, "name", known.name)


def _frames(kind: int, rows: Iterable[Struct]) -> Iterator[bytes]:
    """Yield the rows in frames of about `_FRAME_BYTES`."""
    parts: list[bytes] = []
    size = 0
    for row in rows:
        part = _encoder.encode(row)
        parts.append(part)
        size += len(part)
        if size >= _FRAME_BYTES:
            yield _frame(kind, _ARRAY32.pack(0xDD, len(parts)) + b"".join(parts))
            parts = []
            size = 0
    if parts:
        yield _frame(kind, _ARRAY32.pack(0xDD, len(parts)) + b"".join(parts))


def _frame(kind: int, body: bytes) -> bytes:
    return _PREFIX.pack(kind, len(body)) + body


def _read_frames(chunks: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield (kind, body) of each complete frame; an incomplete frame at the end is ignored."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        begin = 0
        while len(buffer) - begin >= _PREFIX.size:
            kind, length = _PREFIX.unpack_from(buffer, begin)
            if length > _BODY_BYTES_MAX:
                raise SnapshotError(f"the snapshot is corrupt: it has a frame of {length} bytes")
            end = begin + _PREFIX.size + length
            if len(buffer) < end:
                break
            yield kind, bytes(buffer[begin + _PREFIX.size : end])
            begin = end
        del buffer[:begin]
