"""What the services of the agent share to read their calls."""

from collections.abc import AsyncIterator
from typing import Any, TypeAlias

import grpc.aio

from prism_contract.errors import InvalidArgumentError

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]


async def read_start(requests: AsyncIterator[Any]) -> Any:
    """Return the field `start` of a stream's first request. Raises an InvalidArgumentError."""
    first = await anext(requests, None)
    if first is None or first.WhichOneof("request") != "start":
        raise InvalidArgumentError("the first request must be start", field="start")
    return first.start
