"""Lists sandboxes: filtered, in order of their creation, in pages."""

import base64
import binascii
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import compress
from typing import Final
from urllib.parse import parse_qsl, unquote

from prism.sandbox.v1 import sandbox_pb2 as pb
from starlette.datastructures import QueryParams

from prism_client.aio.connection import Connection
from prism_client.aio.models import to_datetime
from prism_client.aio.operations.regions import list_everywhere
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.numerals import parse_integer
from prism_daemon_base import loop_turns
from prism_gateway.cluster import has_ended
from prism_gateway.e2b.api.shapes import template_of
from prism_gateway.e2b.fields import parse_limit
from prism_gateway.e2b.lifecycle import EXISTING_STATES, PAUSED_STATES, is_paused
from prism_gateway.e2b.records import CREATED_BY_E2B, metadata_labels, read_record
from prism_gateway.e2b.settings import Settings

_STATES: Final = ("running", "paused")


@dataclass(frozen=True, slots=True)
class Query:
    """The filters and the page of a list request.

    Attributes:
        metadata: Only sandboxes with all these metadata.
        states: Only sandboxes in one of these states of E2B.
        template: Only sandboxes of this template; empty means all templates.
        started_after: Only sandboxes that were created at this time or later.
        is_ascending: Whether the oldest sandbox comes first.
        limit: Size of a page; None means all sandboxes.
        after: Position of the last sandbox of the previous page.
    """

    metadata: Mapping[str, str]
    states: tuple[str, ...]
    template: str
    started_after: datetime | None
    is_ascending: bool
    limit: int | None
    after: tuple[int, str] | None


def parse_query(parameters: QueryParams, *, is_v1: bool) -> Query:
    """Parse the query parameters of a list request.

    By default, version 1 of the call returns all running sandboxes. Its clients know no pages.

    Raises:
        InvalidArgumentError: One of them is invalid.
    """
    # The SDKs encode the metadata twice.
    pairs = parse_qsl(parameters.get("metadata", ""), keep_blank_values=True)
    order = parameters.get("order", "desc")
    if order not in ("asc", "desc"):
        raise InvalidArgumentError(f"order: {shorten(order)} is not asc or desc", field="order")
    return Query(
        metadata={unquote(key): unquote(value) for key, value in pairs},
        states=_parse_states(",".join(parameters.getlist("state")) or ("running" if is_v1 else "")),
        template=parameters.get("template", ""),
        started_after=_parse_time(parameters.get("startedAfter", "")),
        is_ascending=order == "asc",
        limit=None if is_v1 and "limit" not in parameters else parse_limit(parameters),
        after=_parse_token(parameters.get("nextToken", "")),
    )


async def find(
    connection: Connection, query: Query, settings: Settings
) -> tuple[list[pb.Sandbox], dict[str, str]]:
    """Return a page of the sandboxes of all regions, and the headers of the response.

    The headers have the token of the next page if there is one, and the regions that do not answer.
    """
    request = pb.ListSandboxesRequest(
        label_selector={**CREATED_BY_E2B, **metadata_labels(query.metadata)}
    )
    # A project can have very many paused sandboxes.
    skipped = () if "paused" in query.states else PAUSED_STATES
    request.states.extend(state for state in EXISTING_STATES if state not in skipped)
    found, silent = await list_everywhere(connection, request)
    matches = await loop_turns.collect(map(_filter(query, settings), found))
    wanted = sorted(compress(found, matches), key=_position, reverse=not query.is_ascending)
    page = wanted[: query.limit]
    headers = {"X-Next-Token": _token(_position(page[-1]))} if len(wanted) > len(page) else {}
    if silent:
        headers["Prism-Silent-Regions"] = ",".join(region.name for region in silent)
    return page, headers


def _filter(query: Query, settings: Settings) -> Callable[[pb.Sandbox], bool]:
    def matches(sandbox: pb.Sandbox) -> bool:
        state = "paused" if is_paused(sandbox) else "running"
        if has_ended(sandbox) or state not in query.states:
            return False
        position = _position(sandbox)
        if query.after and (
            position <= query.after if query.is_ascending else position >= query.after
        ):
            return False
        if query.started_after and to_datetime(sandbox.create_time) < query.started_after:
            return False
        if query.template and query.template != template_of(sandbox, settings):
            return False
        return query.metadata.items() <= read_record(sandbox.spec.labels).metadata.items()

    return matches


def _position(sandbox: pb.Sandbox) -> tuple[int, str]:
    return sandbox.create_time.ToNanoseconds(), sandbox.id


def _token(position: tuple[int, str]) -> str:
    return base64.urlsafe_b64encode(f"{position[0]}:{position[1]}".encode()).decode()


def _parse_token(token: str) -> tuple[int, str] | None:
    if not token:
        return None
    try:
        time, _, sandbox_id = base64.urlsafe_b64decode(token).decode().partition(":")
        return parse_integer(time), sandbox_id
    except (binascii.Error, ValueError):
        raise InvalidArgumentError(
            "nextToken: not from a previous page", field="nextToken"
        ) from None


def _parse_states(text: str) -> tuple[str, ...]:
    names = text.split(",") if text else list(_STATES)
    for name in names:
        if name not in _STATES:
            raise InvalidArgumentError(
                f"state: {shorten(name)} is not running or paused", field="state"
            )
    return tuple(names)


def _parse_time(text: str) -> datetime | None:
    if not text:
        return None
    try:
        # A "+" in a URL can mean a space.
        return datetime.fromisoformat(text.replace(" ", "+")).astimezone()
    except (ValueError, OverflowError):
        raise InvalidArgumentError(
            f"startedAfter: {shorten(text)} is not a time", field="startedAfter"
        ) from None
