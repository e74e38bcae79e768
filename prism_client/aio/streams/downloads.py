"""Continues a broken download for callers that have passed on a part of it (docs/adr/0251)."""

import zlib
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import cache
from typing import Any

from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.links import Stubs
from prism_contract.errors import PrismError
from prism_contract.reasons import REPEAT


@cache
def _find_crc32() -> Callable[[bytes, int], int]:
    """Return the fastest CRC-32. For 256 MiB, zlib takes 85 ms, and isal 8 ms."""
    try:
        from isal import isal_zlib  # it would slow down the start of `prismctl`
    except ImportError:  # the gateway has it, but the SDK alone does not
        return zlib.crc32
    return isal_zlib.crc32


class _Checksum:
    """The size and the CRC-32 of some bytes."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.crc32 = 0

    def add(self, data: bytes) -> None:
        self.size_bytes += len(data)
        self.crc32 = _find_crc32()(data, self.crc32)


async def download(
    connection: Connection,
    method: Callable[[Stubs], Any],
    request: Any,
    idle_timeout_s: float | None = None,
) -> AsyncGenerator[Any, None]:
    """Like `Connection.stream`, for a call that changes nothing and whose responses have `data`.

    If the stream breaks, the call is made again, for as long as other calls wait for a
    sandbox. The bytes that the caller has got are compared and skipped.
    So all data together is that of one complete call.

    Raises:
        PrismError: Also the error that has broken the stream, if the repeat has other bytes.
    """
    reconnection = Reconnection(connection, on_sandbox=True)
    delivered = _Checksum()
    has_begun = False
    interruption: PrismError | None = None
    while True:
        responses: Any = connection.stream(
            method, request, idle_timeout_s=idle_timeout_s, attempts=reconnection.attempts
        )
        if interruption is not None:
            responses = _skip(responses, delivered.size_bytes, delivered.crc32, interruption)
        try:
            async with aclosing(responses):
                async for response in responses:
                    has_begun = True
                    if data := response.data:  # each access to the field copies it
                        reconnection.reset()
                    delivered.add(data)
                    yield response
            return
        except PrismError as error:
            if error is interruption or not has_begun:
                raise
            if interruption is not None and error.origin != "cluster" and error.retry != REPEAT:
                raise interruption from error  # without the fault, the file would still be open
            interruption = interruption or error
            reconnection.attempts.keeps_report = True
            await reconnection.wait(error)


async def _skip(
    responses: AsyncGenerator[Any, None], size_bytes: int, crc32: int, mismatch: PrismError
) -> AsyncGenerator[Any, None]:
    """Yield responses without their first bytes. Raise `mismatch` if these bytes differ."""
    skipped = _Checksum()
    async with aclosing(responses):
        async for response in responses:
            if left := size_bytes - skipped.size_bytes:
                skipped.add(response.data[:left])
                response.data = response.data[left:]
            if skipped.size_bytes == size_bytes and skipped.crc32 != crc32:
                raise mismatch
            if response.ByteSize():  # a part without data can still report a problem
                yield response
    if skipped.size_bytes < size_bytes:
        raise mismatch
