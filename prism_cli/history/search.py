"""The options that select histories, for `history ls` and `history export`."""

from collections.abc import AsyncIterator, Sequence
from typing import Annotated

import typer
from prism.history.v1 import history_pb2 as pb

from prism_cli.terminal.quantities import parse_selector
from prism_client.aio.connection import Connection
from prism_client.aio.operations.histories import list_histories

Filter = Annotated[
    str,
    typer.Option(
        "--filter",
        metavar="CONDITION",
        help="Only histories that meet a condition, such as 'scores.reward < 1 AND commands > 20'.",
    ),
]
Changed = Annotated[
    str,
    typer.Option(
        "--changed",
        metavar="PATTERN",
        help="Only histories that have written or removed such a path, such as '/repo/tests/*'.",
    ),
]
OrderBy = Annotated[
    str,
    typer.Option(
        "--order-by",
        metavar="FIELD",
        help="Sort by a field, such as scores.reward or 'cpu_s desc'.  [default: newest first]",
    ),
]
Limit = Annotated[
    int | None, typer.Option("--limit", metavar="NUMBER", min=1, help="Only the first histories.")
]


class Search:
    """A search for histories, with the total size and the warning of the pages read so far."""

    def __init__(
        self, label: list[str] | None, condition: str, changed: str, order_by: str
    ) -> None:
        self._request = pb.ListHistoriesRequest(
            label_selector=parse_selector(label),
            filter=condition,
            changed=changed,
            order_by=order_by,
        )
        #: Whether the search has any condition.
        self.selects = bool(label or condition or changed)
        self.total_size = 0
        #: Why histories may be missing.
        self.warning = ""

    async def pages(
        self, connection: Connection, limit: int | None
    ) -> AsyncIterator[Sequence[pb.History]]:
        """Yield the histories of each page."""
        async for page in list_histories(connection, self._request, limit):
            self.total_size = self.total_size or page.total_size
            self.warning = self.warning or page.warning
            yield page.histories
