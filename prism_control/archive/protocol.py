"""The messages between a control node and the worker process that has its index.

Each message is its size as `SIZE`, and MessagePack. The worker replies to each request in order.
"""

import struct
from collections.abc import Sequence
from typing import Final, Literal, TypeAlias

import msgspec

from prism_control.state.archive import PartRow

SIZE: Final = struct.Struct("<I")
#: The worker ends a query after this time, because the queries of other projects wait.
QUERY_TIMEOUT_S: Final = 20.0
Method: TypeAlias = Literal["find", "page", "undecided", "summarize", "count"]


class Update(msgspec.Struct, tag=True):
    """Adds parts, each with its file, and drops parts by their ids."""

    added: Sequence[tuple[PartRow, bytes]] = ()
    dropped: Sequence[str] = ()


class Query(msgspec.Struct, tag=True):
    """A question about the histories that an owner had at one moment.

    Attributes:
        request: The encoded request of the client. For "find", an id or a name.
        parts: The owner's parts; None means the same as in the owner's last query.
        recent: The encoded episodes that are not archived.
        matches: The ids of the undecided episodes in which nodes have found a changed path.
    """

    method: Method
    request: bytes
    owner: str
    now_ms: int
    parts: Sequence[PartRow] | None
    recent: Sequence[bytes] = ()
    matches: Sequence[str] = ()


class Reply(msgspec.Struct):
    """The answer to a request.

    Attributes:
        parts: For an update, the ids of all parts in the index. For a query, those that it lacks.
        found: For each episode: the id of its part if any, its position, and the encoded episode.
        total: The number of all episodes that match.
        response: The encoded response for the client.
        warning: Why the answer may be incomplete, apart from the missing parts.
        error: Why the request has failed. With a `field`, the client's request is invalid.
    """

    parts: Sequence[str] = ()
    found: Sequence[tuple[str, int, bytes]] = ()
    total: int = 0
    next_page_token: str = ""
    response: bytes = b""
    warning: str = ""
    error: str = ""
    field: str = ""


def encode(message: Update | Query | Reply) -> bytes:
    """Return a message with its size."""
    data = msgspec.msgpack.encode(message)
    return SIZE.pack(len(data)) + data
