"""Opens the gRPC channel to one control node, or to one node."""

import asyncio
import logging
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import grpc.aio

from prism_client.compat import wait_for
from prism_client.config import SOCKET_PREFIX
from prism_contract.addresses import parse_address
from prism_contract.rpc.channels import (
    CHANNEL_OPTIONS,
    ChannelWithMetadata,
    open_without_client_certificate,
)
from prism_contract.rpc.connecting import first_success, open_connection
from prism_contract.rpc.trust import Authorities, UntrustedError, fetch_authority

#: A channel without calls closes its connection after this time, and opens one when it is needed.
#: Tracebacks keep a discarded channel alive until Python collects cycles, which can take hours.
IDLE_TIMEOUT_MS: Final = 20_000
#: A client leaves a silent node early, because a control node can take its calls: after 2 s without
#: TCP's acknowledgements, or 14 s without an answer, which is before the node counts as lost.
_NODE_OPTIONS: Final[dict[str, Any]] = dict(CHANNEL_OPTIONS) | {
    "grpc.keepalive_timeout_ms": 2000,
    "grpc.keepalive_time_ms": 4000,
    "grpc.http2.ping_timeout_ms": 10_000,
    "grpc.keepalive_permit_without_calls": 0,
    "grpc.use_local_subchannel_pool": 1,
}
#: The cache of certificate authorities, by fingerprint.
_authorities: dict[str, Authorities] = {}


class _SpuriousErrorFilter(logging.Filter):
    """Drops errors that asyncio logs when several event loops of a process use gRPC.

    gRPC wakes all loops for each event, and the second loop finds nothing to read
    (grpc/grpc#25364). This happens if a program uses both `Sandbox` and `AsyncSandbox`, or another
    library with gRPC. gRPC also passes its last events to a loop that is already closed.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        is_spurious = isinstance(error, BlockingIOError) or str(error) == "Event loop is closed"
        return not is_spurious or "PollerCompletionQueue" not in record.getMessage()


logging.getLogger("asyncio").addFilter(_SpuriousErrorFilter())


async def why_unreachable(address: str, timeout_s: float) -> str | None:
    """Return why an address accepts no connection; None if it does.

    This uses a plain TCP connection, which fails faster than a gRPC channel and gives a reason.
    """

    # The same task closes the connection, because a cancelled `wait_for` drops the result.
    async def connect_and_close() -> None:
        if sys.platform != "win32" and address.startswith(SOCKET_PREFIX):
            _, writer = await asyncio.open_unix_connection(address[len(SOCKET_PREFIX) :])
        else:
            parsed = parse_address(address, "api")
            _, writer = await open_connection(parsed.host, parsed.port)
        writer.close()

    try:
        await wait_for(connect_and_close(), timeout_s)
    except asyncio.TimeoutError:
        return "timed out"
    except OSError as error:
        # Name resolution errors have negative numbers.
        number = error.errno or 0
        reason = os.strerror(number) if number > 0 else error.strerror or str(error)
        return reason.lower() or "failed"
    return None


async def first_reachable(
    addresses: Sequence[str], timeout_s: float, problems: dict[str, str]
) -> str:
    """Return the address that accepts a connection first; empty if none does.

    The attempts overlap, so a machine that is switched off does not use up the whole timeout.

    Args:
        addresses: The addresses in order of preference.
        timeout_s: Timeout for each address.
        problems: Gets the reason for each address that has failed.
    """

    async def probe(address: str) -> str:
        if (problem := await why_unreachable(address, timeout_s)) is not None:
            problems[address] = problem
            raise OSError(problem)
        return address

    try:
        return await first_success(addresses, probe)
    except OSError:
        return ""


async def is_connected(channel: grpc.aio.Channel, timeout_s: float) -> bool:
    """Let a new channel connect, and return whether its first attempt has succeeded."""
    states = grpc.ChannelConnectivity
    end_s = time.monotonic() + timeout_s
    state = channel.get_state(try_to_connect=True)
    with suppress(asyncio.TimeoutError):
        for waiting in (states.IDLE, states.CONNECTING):
            if state is waiting:
                await wait_for(channel.wait_for_state_change(state), end_s - time.monotonic())
                state = channel.get_state()
    return state is states.READY


async def find_authority(address: str, fingerprint: str, timeout_s: float) -> Authorities:
    """Return the certificate authority with a fingerprint. The result is cached per process.

    Raises:
        UntrustedError: The server does not have this authority, or does not answer.
    """
    if fingerprint not in _authorities:
        try:
            _authorities[fingerprint] = await wait_for(
                fetch_authority(address, fingerprint), timeout_s
            )
        except (OSError, asyncio.TimeoutError):
            raise UntrustedError(f"{address} does not show its certificate") from None
    return _authorities[fingerprint]


def open_channel(
    address: str, authorities: Authorities | None, metadata: tuple[tuple[str, str], ...]
) -> grpc.aio.Channel:
    """Return a channel that adds metadata to its calls. It uses TLS if authorities are given."""
    # With its own subchannel pool, a new channel does not reuse an old one's broken connection.
    options: tuple[tuple[str, Any], ...] = (*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1))
    options += (("grpc.client_idle_timeout_ms", IDLE_TIMEOUT_MS),)
    is_socket = address.startswith(SOCKET_PREFIX)
    if authorities is None or is_socket:
        channel = grpc.aio.insecure_channel(address, options=options)
    else:
        channel = open_without_client_certificate(address, authorities, options)
    # The permission to open the Unix socket replaces the token.
    if is_socket:
        metadata = tuple(pair for pair in metadata if pair[0] != "authorization")
    return ChannelWithMetadata(channel, metadata)


def open_node_channel(address: str, name: str, authorities: Authorities | None) -> grpc.aio.Channel:
    """Return a channel to the node whose certificate has a name. It never sends a token."""
    # The node has chosen its address, which must not select another resolver, such as `unix:`.
    target = f"dns:///{address}"
    options = list(_NODE_OPTIONS.items())
    if authorities is None:
        return ChannelWithMetadata(grpc.aio.insecure_channel(target, options), ())
    options.append(("grpc.ssl_target_name_override", name))
    channel = grpc.aio.secure_channel(target, authorities.channel_credentials(), options)
    return ChannelWithMetadata(channel, ())
