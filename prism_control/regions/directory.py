"""The data that a region sends to other regions: tokens, projects, regions, and a summary.

Each part has a version, and is only sent to a region that has a different version. Add new fields
at the end, with a default: a region that runs the previous release ignores them.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec import Struct
from msgspec.structs import astuple

from prism_contract.addresses import parse_address
from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.limits import AMOUNT_MAX
from prism_contract.names import validate_name
from prism_contract.regions import validate_patterns, validate_region_name
from prism_contract.rpc import tls
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.regions.image_names import own_images
from prism_control.scheduler.regions import OFFERS_MAX, Offer, summarize
from prism_control.state.machine import Machine
from prism_control.state.projects import ProjectAmounts
from prism_control.state.regions import REGION_KEY, RegionRow, SharedProject
from prism_control.state.secrets import PutSecret, SecretRow
from prism_control.state.tokens import OPERATOR, TokenRow
from prism_daemon_base import tokens

T = TypeVar("T")

#: A summary is cached for this time, because it takes 20 ms to compute one for 1,000 nodes.
_SUMMARY_AGE_MAX_S: Final = 0.5
#: The names of images are cached for this time, because finding them reads the whole catalogue.
_IMAGES_AGE_MAX_S: Final = 1.0
#: In the year 6429. The API cannot show times after the year 9999.
_TIME_MAX_MS: Final = 1 << 47


class Directory(Struct, frozen=True, array_like=True):
    """The tokens and projects that were created in the region with this id.

    Attributes:
        revoked: The ids of other regions' tokens that this region refuses.
        images: The hashes of the names of its saved images.
    """

    cluster_id: str
    tokens: tuple[TokenRow, ...]
    projects: tuple[SharedProject, ...]
    needs_tokens: bool = False
    revoked: tuple[str, ...] = ()
    images: tuple[int, ...] = ()


class Summary(Struct, frozen=True, array_like=True):
    """The size and the free capacity of a region.

    Attributes:
        offers: The free capacity. A region that sends a sandbox there subtracts its resources from
            its own copy of the offers.
        used: The resources that each project uses in the region, by project id.
    """

    nodes: int = 0
    sandboxes: int = 0
    offers: list[Offer] = []
    used: dict[str, ProjectAmounts] = {}


class VersionedPart(NamedTuple):
    """An encoded part of a region's description, with a digest as its version."""

    version: bytes
    content: bytes


_encoder: Final = msgspec.msgpack.Encoder(order="deterministic")


class OwnRegion:
    """Describes this region. Other regions poll it all the time, so each part is cached.

    Args:
        machine: Returns the replicated state.
        cluster_id: Returns the id of this cluster.
    """

    def __init__(self, machine: Callable[[], Machine], cluster_id: Callable[[], str]) -> None:
        self._machine = machine
        self._cluster_id = cluster_id
        self._directory: tuple[object, VersionedPart] | None = None
        #: The cached names of images, and the monotonic time and the state of their computation.
        self._images: tuple[int, ...] = ()
        self._images_s = -math.inf
        self._images_stamp: object = None
        #: The cached summary: the monotonic time and the state at which it was computed, the
        #: summary, and its encoding.
        self._summary: tuple[float, object, Summary, VersionedPart] | None = None

    def directory(self) -> VersionedPart:
        """Return the encoded `Directory`."""
        machine = self._machine()
        changes = machine.list_changes
        images = self._own_images(machine)
        stamp = machine, changes.get("tokens"), changes.get("projects"), images
        if self._directory is None or self._directory[0] != stamp:
            projects = tuple(
                SharedProject(*(getattr(row, name) for name in SharedProject.__struct_fields__))
                for row in machine.projects()
                if row.name and not row.region
            )
            table = machine.tokens
            rows = tuple(table.rows.values())
            revoked = tuple(table.revoked)
            directory = Directory(
                self._cluster_id(), rows, projects, table.required, revoked, images
            )
            self._directory = stamp, _part(directory)
        return self._directory[1]

    def _own_images(self, machine: Machine) -> tuple[int, ...]:
        stamp = machine, machine.list_changes.get("images")
        if stamp != self._images_stamp and time.monotonic() > self._images_s + _IMAGES_AGE_MAX_S:
            self._images = own_images(machine)
            self._images_s = time.monotonic()
            self._images_stamp = stamp
        return self._images

    def summary(self) -> tuple[Summary, VersionedPart]:
        """Return the summary and its encoding."""
        machine = self._machine()
        now_s = time.monotonic()
        cached = self._summary
        state = (machine, machine.applied_index)
        if cached is None or (cached[1] != state and now_s - cached[0] > _SUMMARY_AGE_MAX_S):
            used = {
                # Sandboxes that wait can ask for more than any cluster has.
                row.id: ProjectAmounts(*(min(each, AMOUNT_MAX) for each in astuple(amounts)))
                for row in machine.projects()
                if row.name and (amounts := machine.used_by_project(row.name)) != ProjectAmounts()
            }
            offers = summarize(machine)
            # Clamp the amounts, because a sum over many agents can exceed 64 bits.
            for offer in offers:
                offer.free = {key: min(amount, AMOUNT_MAX) for key, amount in offer.free.items()}
            summary = Summary(len(machine.nodes()), machine.sandbox_count, offers, used)
            cached = self._summary = now_s, state, summary, _part(summary)
        return cached[2:]


def _part(value: object) -> VersionedPart:
    content = _encoder.encode(value)
    return VersionedPart(hashlib.sha256(content).digest()[:8], content)


def regions_version(machine: Machine) -> bytes:
    """Return a digest that is equal in all regions that have the same rows of regions."""
    return _part(sorted((row.cluster_id, row.change_ms) for row in machine.all_regions())).version


def encode_regions(rows: Iterable[RegionRow]) -> bytes:
    """Return rows for the field `regions` of a request or a response."""
    return _encoder.encode(tuple(rows))


# ── Decoding. Data from another region reaches all control nodes, so it is validated. ────────────
# Each function raises InvalidArgumentError if the content is damaged.


def read_directory(content: bytes) -> Directory:
    """Return the tokens and projects that another region has sent."""
    directory = _decode(content, Directory)
    for project in directory.projects:
        validate_name(project.name, "projects")
        if project.regions:
            validate_patterns(project.regions, "projects")
        _check_numbers([project.weight - 1], 1000)
        _check_numbers(astuple(project.quota), 1 << 60)
        _check_numbers([project.create_ms], _TIME_MAX_MS)
    for token in directory.tokens:
        _check_numbers([token.role - 1], OPERATOR - 1)
        _check_numbers([token.create_ms, token.expire_ms], _TIME_MAX_MS)
    _check_numbers(directory.images, 1 << 48)
    return directory


def read_summary(content: bytes) -> Summary:
    """Return the summary that another region has sent."""
    summary = _decode(content, Summary)
    _check_numbers((summary.nodes, summary.sandboxes))
    _check_numbers([len(summary.offers)], OFFERS_MAX)
    for amounts in summary.used.values():
        _check_numbers(astuple(amounts))
    return summary


def read_regions(content: bytes) -> tuple[RegionRow, ...]:
    """Return the rows of regions that another region has sent."""
    rows = _decode(content, tuple[RegionRow, ...])
    for row in rows:
        validate_region_name(row.name, "regions")
        _check_numbers([row.change_ms])
        if not row.api:
            raise InvalidArgumentError(f"region {row.name} has no address", field="regions")
        for address in row.api:
            parse_address(address, "regions")
        if row.authority and not _is_certificate(row.authority):
            raise InvalidArgumentError(f"region {row.name} has no authority", field="regions")
    return rows


def _is_certificate(text: bytes) -> bool:
    try:
        canonical = x509.load_pem_x509_certificate(text).public_bytes(Encoding.PEM)
    except (ValueError, x509.InvalidVersion):
        return False
    # OpenSSL refuses some certificates that `x509` accepts, such as those with a malformed name.
    return canonical == text and tls.can_load(text)


def _decode(content: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(content, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgumentError(f"the region has sent invalid data: {error}") from None


def _check_numbers(numbers: Iterable[Any], maximum: int = AMOUNT_MAX) -> None:
    if not all(0 <= number <= maximum for number in numbers):
        raise InvalidArgumentError("the region has sent a number that is out of range")


# ── Authentication between regions ───────────────────────────────────────────────────────────────


def own_authority() -> bytes:
    """Return the certificate of this region's authority in PEM; empty without TLS."""
    own = tls.current_certificate()
    return x509.load_pem_x509_certificate(own.authority).public_bytes(Encoding.PEM) if own else b""


def new_secret(cipher: SecretCipher) -> tuple[PutSecret, bytes]:
    """Return the command that stores a new secret for this region, and its digest."""
    secret = tokens.create_token()
    row = SecretRow(REGION_KEY, cipher.encrypt(REGION_KEY, secret))
    return PutSecret(row, replace=True), tokens.digest(secret)


def proof(machine: Machine, cipher: SecretCipher) -> tuple[tuple[str, str], ...]:
    """Return the metadata with which this region authenticates to other regions.

    Raises:
        WrongStateError: This control node cannot decrypt the secret, or there is none.
    """
    row = machine.secret(REGION_KEY)
    if row is None:
        raise WrongStateError("this cluster is not a region")
    return (tokens.to_metadata(cipher.decrypt(REGION_KEY, row.value)),)
