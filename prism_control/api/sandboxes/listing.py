"""Serves ListSandboxes: builds encoded pages, and prepares the next page in advance.

See `prism_control.encoding.row_bytes` for the encoding.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from cachetools import FIFOCache
from prism.sandbox.v1 import sandbox_pb2

from prism_contract import limits, names
from prism_contract.errors import InvalidArgumentError, PermissionDeniedError
from prism_contract.numerals import parse_integer
from prism_control.calls import validation
from prism_control.calls.context import check_project, current_project
from prism_control.encoding.row_bytes import encode_rows
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.search import SandboxFilter
from prism_daemon_base import caller

#: Page token: create revision of the last row shown, and revision of the state that was shown.
_PAGE_TOKEN: Final = re.compile(r"([0-9]{1,18}) ([0-9]{1,18})")
#: Size limit of a page. 50 sandboxes with large environments would not fit into a message. The
#: placeholder for hidden values can be longer than the values that it replaces.
_PAGE_BYTES_MAX: Final = limits.MESSAGE_BYTES_MAX // 2
#: Number of prepared pages. If a client stops before the last page, one prepared page is never
#: used.
_PREPARED_MAX: Final = 4
#: After this time a search returns a partial page, so that people see the first results.
_SEARCH_S_MAX: Final = 0.25
#: Items of `states`, which may repeat. More are refused.
_STATES_MAX: Final = 100
_STATES: Final = frozenset(int(state.public) for state in SandboxState)


class _Query(NamedTuple):
    """The parameters of a page.

    Attributes:
        after: Create revision of the last row on the previous page; 0 for the first page.
        size: Maximum number of rows.
        wanted: The filter that selects the sandboxes.
        newest_first: Whether the last created row comes first.
    """

    after: int
    size: int
    wanted: SandboxFilter
    newest_first: bool


@dataclass(frozen=True, slots=True)
class _Page:
    #: Revision of the state that the page shows.
    revision: int
    #: The encoded ListSandboxesResponse.
    data: bytes
    #: Create revision of the last row; 0 if there is no further page.
    last: int


class _Rows(NamedTuple):
    """The rows of a page, and where the next page starts: see `_Page.last`."""

    rows: list[SandboxRow]
    last: int


class Listing:
    """Returns the pages of ListSandboxes.

    Args:
        machine: Returns the replicated state.
    """

    def __init__(self, machine: Callable[[], Machine]) -> None:
        self._machine = machine
        #: Pages that clients will probably request next.
        self._prepared: FIFOCache[_Query, _Page] = FIFOCache(_PREPARED_MAX)

    async def page(
        self,
        request: sandbox_pb2.ListSandboxesRequest,
        read_machine: Callable[[], Awaitable[Machine]],
    ) -> bytes:
        """Return an encoded ListSandboxesResponse.

        Only the first page needs a read barrier. Each later page shows a state that is at least as
        new as that of the page before, so the whole list is as fresh as its first page.

        Args:
            request: The request.
            read_machine: Returns the state with the consistency that the request asks for.

        Raises:
            InvalidArgumentError: A field of the request is invalid.
        """
        after, seen_revision = _parse_token(request.page_token)
        query = _query_of(request, after)
        machine = self._machine()
        if not seen_revision or machine.revision < seen_revision:
            machine = await read_machine()
        page = self._prepared.pop(query, None)
        if page is None or page.revision != machine.revision:
            page = await self._search(machine, query)
        # While the state changes, a prepared page would be outdated before the client requests it.
        if page.last and seen_revision == machine.revision:
            asyncio.get_running_loop().call_soon(self._prepare, query._replace(after=page.last))
        return page.data

    async def _search(self, machine: Machine, query: _Query) -> _Page:
        """Return a page, for which many rows may have to be examined.

        Other calls are served between the steps. Changes in that time have a later revision than
        the page, so a watch that starts at the page shows them again.
        """
        revision = machine.revision
        found = _find_rows(machine, query)
        ends_s = time.monotonic() + _SEARCH_S_MAX
        while found.last and len(found.rows) < query.size and time.monotonic() < ends_s:
            await asyncio.sleep(0)
            rest = query._replace(after=found.last, size=query.size - len(found.rows))
            more = _find_rows(self._machine(), rest)
            found = _Rows(found.rows + more.rows, more.last)
        return _encode_page(found, revision)

    def _prepare(self, query: _Query) -> None:
        self._prepared.pop(query, None)
        machine = self._machine()
        found = _find_rows(machine, query)
        if found.last and len(found.rows) < query.size:
            # This page needs a longer search, which is done when the client requests it.
            return
        self._prepared[query] = _encode_page(found, machine.revision)


def _query_of(request: sandbox_pb2.ListSandboxesRequest, after: int) -> _Query:
    validation.check_count(len(request.states), _STATES_MAX, "states")
    for state in request.states:
        if state not in _STATES:
            raise InvalidArgumentError(f"states: {state} is not a sandbox state", field="states")
    labels = names.validate_labels(request.label_selector, "label_selector")
    wanted = SandboxFilter(
        visible_project(all_projects=request.all_projects),
        frozenset(state for state in SandboxState if int(state.public) in request.states),
        request.node,
        frozenset(labels.items()),
        request.name_part,
    )
    size = validation.parse_page_size(request.page_size)
    return _Query(after, size, wanted, request.newest_first)


def _find_rows(machine: Machine, query: _Query) -> _Rows:
    """Return the next rows of a list. The number of examined rows is limited."""
    after, size, wanted, newest_first = query
    if wanted.project is not None:
        check_project(machine, wanted.project)
        if not machine.has_other_projects:
            wanted = wanted._replace(project=None)
    return _Rows(*machine.list_page(after, size, wanted, newest_first=newest_first))


def _encode_page(found: _Rows, revision: int) -> _Page:
    rows, last = found
    fields, count = encode_rows(rows, _PAGE_BYTES_MAX)
    if count < len(rows):
        last = rows[count - 1].create_revision
    rest = sandbox_pb2.ListSandboxesResponse(
        next_page_token=validation.page_token_after(f"{last} {revision}") if last else "",
        revision=revision,
    )
    return _Page(revision, fields + rest.SerializeToString(), last)


def visible_project(*, all_projects: bool) -> str | None:
    """Return the project whose sandboxes a call shows; None for those of all projects.

    Raises:
        PermissionDeniedError: The caller asks for all projects, and is not an operator.
    """
    if not all_projects:
        return current_project()
    if caller.identity.get().role < caller.Role.OPERATOR:
        raise PermissionDeniedError("only operators can list the sandboxes of all projects")
    return None


def _parse_token(token: str) -> tuple[int, int]:
    """Return the two revisions of a page token; see `_PAGE_TOKEN`. Both are 0 if it is empty."""
    found = _PAGE_TOKEN.fullmatch(validation.parse_page_token(token) if token else "0 0")
    if found is None:
        raise validation.invalid_page_token(token)
    return parse_integer(found[1]), parse_integer(found[2])
