"""What a region tells the others: its regions, tokens and projects."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct

from prism_common.addresses import parse_address
from prism_common.errors import InvalidArgumentError, WrongStateError
from prism_common.limits import MEMORY_BYTES_DEFAULT, RESERVED_MEMORY_DIVISOR
from prism_common.names import validate_name
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.state.machine import Machine
from prism_control.state.model import NodeState
from prism_control.state.regions import REGION_KEY, RegionRow, SharedProject
from prism_control.state.secrets import PutSecret, SecretRow
from prism_control.state.tokens import TokenRow
from prism_daemon import tokens


class Directory(Struct, frozen=True, array_like=True):
    """The content of `ExchangeRegionResponse`. Add new fields at the end, with a default.

    Attributes:
        cluster_id: The region that has sent it.
    """

    cluster_id: str
    regions: tuple[RegionRow, ...]
    tokens: tuple[TokenRow, ...]
    projects: tuple[SharedProject, ...]


_encoder: Final = msgspec.msgpack.Encoder()
_directories: Final = msgspec.msgpack.Decoder(Directory)
_regions: Final = msgspec.msgpack.Decoder(tuple[RegionRow, ...])


def describe(machine: Machine, cluster_id: str) -> tuple[bytes, bytes]:
    """Return the version and the content of this region's directory."""
    projects = (
        SharedProject(row.name, row.quota, row.weight, row.regions, row.placement)
        for row in machine.projects()
        if row.name and not row.region
    )
    own_tokens = tuple(machine.tokens.rows.values())
    content = _encoder.encode(
        Directory(cluster_id, machine.all_regions(), own_tokens, tuple(projects))
    )
    return hashlib.sha256(content).digest()[:8], content


def count_room(machine: Machine) -> int:
    """Return for how many more sandboxes with the default limits a cluster has room."""
    memory_bytes = MEMORY_BYTES_DEFAULT // RESERVED_MEMORY_DIVISOR
    room = 0
    for node in machine.nodes():
        if node.state is NodeState.READY and not node.cordoned:
            used = machine.allocated(node.id)
            free = (node.capacity.memory_bytes - used.memory_bytes) // memory_bytes
            room += max(0, min(free, node.capacity.slots - used.slots))
    counts = machine.instance_counts()
    for group in machine.node_groups():
        if not group.problem:
            more = group.nodes_max - sum(counts[group.name])
            room += max(0, more) * max(1, group.capacity.slots)
    return room


def read_directory(content: bytes) -> Directory:
    """Return a directory that another region has sent.

    Raises:
        InvalidArgumentError: It is damaged, or from a newer release.
    """
    try:
        directory = _directories.decode(content)
    except msgspec.DecodeError as error:
        raise InvalidArgumentError(f"the region has sent something else: {error}") from None
    _check_regions(directory.regions)
    for project in directory.projects:
        validate_name(project.name, "projects")
    return directory


def encode_regions(rows: Iterable[RegionRow]) -> bytes:
    """Return rows for `ExchangeRegionRequest`."""
    return _encoder.encode(tuple(rows))


def read_regions(content: bytes) -> tuple[RegionRow, ...]:
    """Return the rows in an `ExchangeRegionRequest`.

    Raises:
        InvalidArgumentError: They are damaged, or from a newer release.
    """
    try:
        rows = _regions.decode(content)
    except msgspec.DecodeError as error:
        raise InvalidArgumentError(f"regions: {error}", field="regions") from None
    _check_regions(rows)
    return rows


def _check_regions(rows: Iterable[RegionRow]) -> None:
    """Check rows of another region: all control nodes will use them."""
    for row in rows:
        validate_name(row.name, "regions")
        if not row.api:
            raise InvalidArgumentError(f"region {row.name} has no address", field="regions")
        for address in row.api:
            parse_address(address, "regions")


def new_secret(cipher: SecretCipher) -> tuple[PutSecret, bytes]:
    """Return the command that stores a new secret for this region, and its digest."""
    secret = tokens.create_token()
    row = SecretRow(REGION_KEY, cipher.encrypt(REGION_KEY, secret))
    return PutSecret(row, replace=True), tokens.digest(secret)


def proof(machine: Machine, cipher: SecretCipher) -> tuple[tuple[str, str], ...]:
    """Return the metadata with which this region proves who it is.

    Raises:
        WrongStateError: This control node cannot decrypt the secret, or there is none.
    """
    row = machine.secret(REGION_KEY)
    if row is None:
        raise WrongStateError("this cluster is no region")
    return (tokens.to_metadata(cipher.decrypt(REGION_KEY, row.value)),)
