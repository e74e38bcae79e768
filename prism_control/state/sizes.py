"""Estimates how much memory the rows of sandboxes take. All members get the same numbers."""

from __future__ import annotations

from typing import Final

from msgspec import msgpack

from prism_control.state.specs import Spec

#: A row with its indexes, without its spec.
ROW_BYTES: Final = 2048
#: Python's memory overhead for a pair of strings or a range of ports.
_ITEM_BYTES: Final = 128
#: The encoding of the fields that `Spec` has gained since command version 2. They do not count,
#: because members of different releases must get the same size.
_NEW_FIELDS_BYTES: Final = 1

#: The spec that was measured last, with its size. Successive sandboxes usually share theirs, and
#: measuring it each time would double the time that a create takes to apply.
_latest: Final[list[tuple[Spec | None, int]]] = [(None, 0)]


def spec_bytes(spec: Spec) -> int:
    """Return the size of a spec. It is counted for each sandbox, even if sandboxes share it."""
    latest, size = _latest[0]
    if latest is not spec:
        size = _measure(spec)
        _latest[0] = spec, size
    return size


def _measure(spec: Spec) -> int:
    items = len(spec.labels) + len(spec.node_selector) + 2 * len(spec.image_mounts)
    if spec.volumes or spec.secrets:
        items += len(spec.volumes) + sum(1 + len(use.hosts) for use in spec.secrets)
    if spec.egress is not None:
        items += sum(1 + len(row.ports) for row in (*spec.egress.rules, *spec.egress.names))
    return len(msgpack.encode(spec)) - _NEW_FIELDS_BYTES + items * _ITEM_BYTES
