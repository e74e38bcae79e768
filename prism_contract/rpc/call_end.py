"""Captures the status with which a server has ended a client-streaming call."""

import asyncio
import time
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

import grpc
import grpc.aio

from prism_contract.rpc.status import BROKEN_WRITE

Result = TypeVar("Result")

#: How long to wait for the status after a failed write. It usually arrives at the same time.
_STATUS_TIMEOUT_S: Final = 1.0


class CallEnd:
    """Keeps the status that the server has sent.

    If the server ends a call while the client is sending a request, grpc.aio reports the status
    INTERNAL, before or after the server's real status (grpc/grpc#36066).

    Args:
        call: A call that has just been started.
    """

    def __init__(self, call: Any) -> None:
        #: The error with which the call has ended; None if it has succeeded.
        self._error: asyncio.Future[grpc.aio.AioRpcError | None] = (
            asyncio.get_running_loop().create_future()
        )
        #: When the call ended, on the monotonic clock.
        self.at_s: float | None = None
        call.add_done_callback(self._on_status)

    async def error(self) -> grpc.aio.AioRpcError | None:
        """Return the error of a call that has ended; None if it has succeeded."""
        done, _ = await asyncio.wait((self._error,), timeout=_STATUS_TIMEOUT_S)
        return self._error.result() if done else _error_of(grpc.StatusCode.INTERNAL, BROKEN_WRITE)

    def _on_status(self, call: Any) -> None:
        if self.at_s is None:
            self.at_s = time.monotonic()
        code = _result(call.code())
        details = _result(call.details())
        if self._error.done() or details == BROKEN_WRITE:
            return
        error = _error_of(code, details, _result(call.trailing_metadata()))
        self._error.set_result(None if code is grpc.StatusCode.OK else error)


def _error_of(
    code: grpc.StatusCode, details: str, trailing_metadata: grpc.aio.Metadata | None = None
) -> grpc.aio.AioRpcError:
    empty = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(code, empty, trailing_metadata or empty, details)


def _result(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Return the result of a coroutine that completes without suspending."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    raise AssertionError("the call has not ended")
