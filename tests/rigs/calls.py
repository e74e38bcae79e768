"""The true outcome of a gRPC call whose requests are a stream."""

from typing import Any

import grpc.aio

from prism_contract.rpc.call_end import CallEnd


async def response_of(call: Any) -> Any:
    """Return the one response of a call that has just been started, or raise the server's error.

    With a plain `await call`, a request that is still on its way can hide that error.
    """
    end = CallEnd(call)
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise await end.error() or error from None
