"""Opens the gRPC channel to one control node."""

import asyncio
import logging
import os
import sys
from collections.abc import Coroutine
from typing import Any

import grpc.aio

from prism_client.compat import wait_for
from prism_client.config import SOCKET_PREFIX
from prism_common.addresses import parse_address
from prism_common.rpc import tls
from prism_common.rpc.channels import CHANNEL_OPTIONS, ChannelWithMetadata


class _SpuriousErrorFilter(logging.Filter):
    """Drops errors that asyncio logs when several event loops of a process use gRPC.

    gRPC wakes all loops for each event, and the second finds nothing to read (grpc/grpc#25364).
    This happens if a program uses `Sandbox` and `AsyncSandbox`, or another library with gRPC. It
    also passes the last events of a closed loop to that loop, which refuses them.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        is_spurious = isinstance(error, BlockingIOError) or str(error) == "Event loop is closed"
        return not is_spurious or "PollerCompletionQueue" not in record.getMessage()


logging.getLogger("asyncio").addFilter(_SpuriousErrorFilter())


async def why_unreachable(address: str, timeout_s: float) -> str:
    """Return why an address accepts no connection; empty if it does.

    A plain TCP connection fails at once and says why. gRPC's own would take longer.
    """
    attempt: Coroutine[Any, Any, tuple[asyncio.StreamReader, asyncio.StreamWriter]]
    if sys.platform != "win32" and address.startswith(SOCKET_PREFIX):
        attempt = asyncio.open_unix_connection(address[len(SOCKET_PREFIX) :])
    else:
        parsed = parse_address(address, "api")
        attempt = asyncio.open_connection(parsed.host, parsed.port)
    try:
        _, writer = await wait_for(attempt, timeout_s)
    except asyncio.TimeoutError:
        return "timed out"
    except OSError as error:
        # An error of the name resolution has a negative number.
        number = error.errno or 0
        reason = os.strerror(number) if number > 0 else error.strerror or str(error)
        return reason.lower() or "failed"
    writer.close()
    return ""


def open_channel(
    address: str, identity: tls.Identity | None, metadata: tuple[tuple[str, str], ...]
) -> grpc.aio.Channel:
    """Return a channel whose calls have some metadata; with TLS, if there is an identity."""
    # A pool of its own: a new channel does not share the broken connection of an old one.
    options: tuple[tuple[str, Any], ...] = (*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1))
    is_socket = address.startswith(SOCKET_PREFIX)
    if identity is None or is_socket:
        channel = grpc.aio.insecure_channel(address, options=options)
    else:
        options = (*options, tls.target_name_option(tls.PeerRole.CONTROL))
        credentials = identity.current().channel_credentials()
        channel = grpc.aio.secure_channel(address, credentials, options=options)
    if is_socket:  # whoever can open the socket needs no token
        metadata = tuple(pair for pair in metadata if pair[0] != "authorization")
    return ChannelWithMetadata(channel, metadata)
