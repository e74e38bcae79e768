"""The histories of sandboxes. The argument `sandbox` is an id, a name, or REGION/NAME."""

import copy
from collections.abc import AsyncIterator

from prism.history.v1 import history_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations.timeouts import copy_timeout_s
from prism_contract.limits import PAGE_SIZE_MAX
from prism_contract.names import is_id


async def list_histories(
    connection: Connection, request: pb.ListHistoriesRequest, limit: int | None
) -> AsyncIterator[pb.ListHistoriesResponse]:
    """Yield the pages of a search, with at most `limit` histories in all."""
    request = copy.copy(request)
    count = 0
    # For a changed path, the nodes may have to read many histories.
    timeout_s = copy_timeout_s(connection) if request.changed else None
    while limit is None or count < limit:
        request.page_size = PAGE_SIZE_MAX if limit is None else min(PAGE_SIZE_MAX, limit - count)
        page = await connection.call(
            lambda stubs: stubs.histories.ListHistories, request, timeout_s
        )
        yield page
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token
        count += len(page.histories)


def list_steps(
    connection: Connection, request: pb.ListStepsRequest
) -> AsyncIterator[pb.ListStepsResponse]:
    """Yield the pages with the steps of a history."""
    # The node may first have to save a large step, or to fetch the history.
    timeout_s = copy_timeout_s(connection)
    return connection.pages(lambda stubs: stubs.histories.ListSteps, request, timeout_s)


async def get_history(
    connection: Connection, sandbox: str, timeout_s: float | None = None
) -> pb.History:
    """Return the history of a sandbox; for a name, that of the latest sandbox with this name."""
    request = pb.GetHistoryRequest(sandbox=sandbox)
    return await connection.call(lambda stubs: stubs.histories.GetHistory, request, timeout_s)


async def annotate_history(connection: Connection, request: pb.AnnotateHistoryRequest) -> None:
    """Set and remove scores and metadata of a history."""
    await connection.call(lambda stubs: stubs.histories.AnnotateHistory, request)


async def delete_history(connection: Connection, sandbox: str) -> None:
    """Remove the history of a deleted sandbox."""
    # A retry needs the id: after the removal, the name can mean an older history.
    if not is_id(sandbox, "sb"):
        region, slash, _ = sandbox.rpartition("/")  # an old id does not name its region
        sandbox = region + slash + (await get_history(connection, sandbox)).sandbox_id
    request = pb.DeleteHistoryRequest(sandbox=sandbox)
    await connection.call(lambda stubs: stubs.histories.DeleteHistory, request)
