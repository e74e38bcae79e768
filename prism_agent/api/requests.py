"""What the services of the agent share to read their calls."""

from collections.abc import AsyncIterator
from functools import partial
from typing import Any, TypeAlias

import grpc.aio
from google.protobuf.message import Message

from prism_contract.errors import InvalidArgumentError
from prism_contract.rpc.chunks import decode_chunk
from prism_daemon_base.grpc_server.call import ServerCall

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]


async def read_start(requests: AsyncIterator[Any]) -> Any:
    """Return the field `start` of a stream's first request. Raises an InvalidArgumentError."""
    first = await anext(requests, None)
    if first is None or first.WhichOneof("request") != "start":
        raise InvalidArgumentError("the first request must be start", field="start")
    return first.start


def expect_chunks(context: Context, request_type: type[Message], field: str) -> None:
    """Decode the further requests of a call with `decode_chunk`, so `field` can be a memoryview.

    Call this after the first request, which the checks of the call need as a message.
    """
    if isinstance(context, ServerCall):
        context.decode_with(partial(decode_chunk, request_type, field))
