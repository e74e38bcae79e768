"""Encodes sandbox rows for lists, watches and batches, from cached parts.

Encoded protobuf messages can be concatenated: the result parses as one message with the fields of
all parts. So the fields that rows share, such as the spec, are encoded once and cached. Only id,
name and revision are encoded for each row, by the code below.
"""

import functools
import sys
from collections.abc import Iterable, Iterator
from typing import Final

from cachetools import FIFOCache
from prism.sandbox.v1 import sandbox_pb2

from prism_contract import limits
from prism_control.encoding.rows import sandbox_proto, spec_proto, timestamp
from prism_control.state.model import SAVING_STATES, DesiredState, SandboxRow, SandboxState
from prism_control.state.specs import Spec

#: Size of the cache for encoded specs. Each takes at most 100 KiB.
_SPECS_MAX: Final = 256
#: Size of the cache for combinations of node, runtime and epoch.
_PLACEMENTS_MAX: Final = 2048
#: Size of the cache for projects.
_PROJECTS_MAX: Final = 1024
#: Size of the cache for the times of a row. Rows that one log entry has changed often share them.
_TIMES_MAX: Final = 4096
#: Size of the cache for numbers: lengths of rows, and revisions without their lowest 7 bits.
_NUMBERS_MAX: Final = 4096
#: Size of the cache for watch events: enough for several thousand events. A watcher that is
#: further behind than this costs one more encoding of each event.
_EVENT_BYTES_MAX: Final = 1 * limits.MIB
#: Encoded parts are kept as strings with one character per byte, because f-strings concatenate them
#: in two thirds of the time that bytes take.
_ENCODING: Final = "latin-1"
#: Size limit for a response with several events: far below the limit for messages.
_BATCHED_BYTES_MAX: Final = 1 * limits.MIB
#: Longest id or name that the code below encodes: the length must fit into one byte.
_LENGTH_MAX: Final = 0x7F

# Field tags, each one byte: the field number and the wire type 2 (length-delimited) or 0 (varint).

_ID: Final = chr(sandbox_pb2.Sandbox.ID_FIELD_NUMBER << 3 | 2)
_NAME: Final = chr(sandbox_pb2.Sandbox.NAME_FIELD_NUMBER << 3 | 2)
_REVISION: Final = chr(sandbox_pb2.Sandbox.REVISION_FIELD_NUMBER << 3)
#: Tag of field 1: `sandboxes` in ListSandboxesResponse and WatchSandboxesResponse, and `results` in
#: the batch responses.
_FIELD: Final = chr(1 << 3 | 2)
_RESULT_SANDBOX: Final = chr(sandbox_pb2.ItemResult.SANDBOX_FIELD_NUMBER << 3 | 2)


@functools.lru_cache(maxsize=_NUMBERS_MAX)
def _varint(number: int) -> str:
    """Encode a number from 0 to 2⁶³ − 1 as a protobuf varint: 7 bits per byte, lowest first."""
    if number < 0x80:
        return chr(number)
    return chr(number & 0x7F | 0x80) + _varint(number >> 7)


def _encoded(proto: sandbox_pb2.Sandbox) -> str:
    return proto.SerializeToString().decode(_ENCODING)


_STATES: Final = {
    state: _encoded(sandbox_pb2.Sandbox(state=sandbox_pb2.SandboxState.ValueType(state.public)))
    for state in SandboxState
}
_STAYS_PAUSED: Final = _encoded(sandbox_pb2.Sandbox(stays_paused=True))
_PAUSED: Final = DesiredState.PAUSED


@functools.lru_cache(maxsize=_SPECS_MAX)
def _spec(spec: Spec) -> str:
    return _encoded(sandbox_pb2.Sandbox(spec=spec_proto(spec), lost_programs=spec.lost_programs))


@functools.lru_cache(maxsize=_PLACEMENTS_MAX)
def _placement(node_id: str, node_name: str, runtime: str, epoch: int, can_save: bool) -> str:
    return _encoded(
        sandbox_pb2.Sandbox(
            node_id=node_id,
            node_name=node_name,
            runtime=runtime,
            epoch=epoch,
            can_save_memory=can_save,
        )
    )


@functools.lru_cache(maxsize=_TIMES_MAX)
def _times(create_ms: int, schedule_ms: int, ready_ms: int, end_ms: int, expire_ms: int) -> str:
    return _encoded(
        sandbox_pb2.Sandbox(
            create_time=timestamp(create_ms),
            schedule_time=timestamp(schedule_ms),
            ready_time=timestamp(ready_ms),
            end_time=timestamp(end_ms),
            expire_time=timestamp(expire_ms),
        )
    )


@functools.lru_cache(maxsize=_PROJECTS_MAX)
def _project(name: str) -> str:
    return _encoded(sandbox_pb2.Sandbox(project=name))


@functools.lru_cache(maxsize=_PROJECTS_MAX)
def _image_digest(digest: str) -> str:
    return _encoded(sandbox_pb2.Sandbox(image_digest=digest))


def _encoded_rows(rows: Iterable[SandboxRow], bytes_max: int) -> list[str]:
    """Return each row as an encoded `Sandbox`. Stop after the row that exceeds `bytes_max`.

    This is one long loop for speed, because a list may have 100,000 rows.
    """
    texts: list[str] = []
    size = 0
    spec: Spec | None = None
    spec_text = ""
    for row in rows:
        key = row.id
        name = row.name
        revision = row.revision
        id_and_name = key + name
        if (
            # Rows that have failed or wait for a node have individual texts. Such rows are rare.
            row.last_seen_ms
            or row.reason
            or row.message
            or row.placement
            or row.preemption
            or row.saved is not None
            or row.state in SAVING_STATES
            or row.recovery is not None
            or row.transition is not None
            # Never true for ids and names of the current release.
            or len(id_and_name) > _LENGTH_MAX
            or not id_and_name.isascii()
        ):
            text = _encoded(sandbox_proto(row))
        else:
            if row.spec is not spec:
                # Neighbouring rows usually share their spec object.
                spec = row.spec
                spec_text = _spec(spec)
            placement_text = _placement(
                row.node_id, row.node_name, row.runtime, row.epoch, row.memory_format != ""
            )
            # The revision always has at least two bytes. Protobuf allows the unneeded byte.
            text = (
                f"{_ID}{chr(len(key))}{key}{_NAME}{chr(len(name))}{name}{spec_text}"
                f"{_REVISION}{chr(revision & 0x7F | 0x80)}{_varint(revision >> 7)}"
                f"{_STATES[row.state]}"
                f"{placement_text}"
                f"{_times(row.create_ms, row.schedule_ms, row.ready_ms, row.end_ms, row.expire_ms)}"
            )
            if row.desired is _PAUSED:
                text += _STAYS_PAUSED
            if row.image_digest:
                text += _image_digest(row.image_digest)
            if row.project:
                text += _project(row.project)
        texts.append(text)
        size += len(text)
        if size > bytes_max:
            break
    return texts


def encode_row(row: SandboxRow) -> bytes:
    """Encode a row as a `Sandbox`, in a fifth of the time that `sandbox_proto` takes."""
    return _encoded_rows((row,), sys.maxsize)[0].encode(_ENCODING)


def encode_rows(rows: Iterable[SandboxRow], bytes_max: int) -> tuple[bytes, int]:
    """Encode rows as field 1 of a ListSandboxesResponse or WatchSandboxesResponse.

    Args:
        rows: The rows, in the order of the message.
        bytes_max: Size limit. Rows that do not fit are left out, except the first one.

    Returns:
        The encoded bytes, and the number of rows in them.
    """
    fields = [f"{_FIELD}{_varint(len(text))}{text}" for text in _encoded_rows(rows, bytes_max)]
    size = sum(map(len, fields))
    while len(fields) > 1 and size > bytes_max:
        size -= len(fields.pop())
    return "".join(fields).encode(_ENCODING), len(fields)


def encode_results(outcomes: Iterable[SandboxRow | bytes]) -> bytes:
    """Encode the results of a batch call as field 1 of its response.

    Args:
        outcomes: For each item its row, or its encoded ItemResult if it failed.
    """
    ordered = list(outcomes)
    rows = (each for each in ordered if not isinstance(each, bytes))
    sandboxes = iter(_encoded_rows(rows, sys.maxsize))
    fields: list[str] = []
    for outcome in ordered:
        if isinstance(outcome, bytes):
            result = outcome.decode(_ENCODING)
        else:
            sandbox = next(sandboxes)
            result = f"{_RESULT_SANDBOX}{_varint(len(sandbox))}{sandbox}"
        fields.append(f"{_FIELD}{_varint(len(result))}{result}")
    return "".join(fields).encode(_ENCODING)


class WatchEventCache:
    """Encodes the events of watches, and caches them because all watchers need the same bytes.

    The key of the cache is the revision: it always belongs to the same version of the same row.

    Args:
        bytes_max: Size limit of the cache.
    """

    def __init__(self, bytes_max: int = _EVENT_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        #: Revision → encoded event.
        self._cached: FIFOCache[int, bytes] = FIFOCache(bytes_max, getsizeof=len)

    def encode(self, rows: Iterable[SandboxRow]) -> Iterator[bytes]:
        """Yield encoded WatchSandboxesResponses that contain as many rows as fit, in order.

        A response is a concatenation of one-row responses, so its revision is that of its last row.
        """
        parts: list[bytes] = []
        size = 0
        for row in rows:
            event = self._encode(row)
            size += len(event)
            if parts and size > _BATCHED_BYTES_MAX:
                yield b"".join(parts)
                parts = []
                size = len(event)
            parts.append(event)
        if parts:
            yield b"".join(parts)

    def _encode(self, row: SandboxRow) -> bytes:
        event = self._cached.get(row.revision)
        if event is None:
            revision = sandbox_pb2.WatchSandboxesResponse(revision=row.revision)
            event = encode_rows((row,), self._bytes_max)[0] + revision.SerializeToString()
            if len(event) <= self._bytes_max:
                self._cached[row.revision] = event
        return event
