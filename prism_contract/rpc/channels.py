"""Client channels: one long-lived connection per address, shared by all requests."""

from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakSet

import grpc
import grpc.aio

from prism_contract import limits, trace_context
from prism_contract.rpc import tls
from prism_contract.rpc.chunks import reuse_buffers, with_chunks
from prism_contract.rpc.tls import PeerRole
from prism_contract.rpc.trust import Authorities

#: Ends the connection of a replaced channel that a traceback keeps alive.
_POOL_IDLE_TIMEOUT: Final = ("grpc.client_idle_timeout_ms", 60_000)
#: Options of every channel.
CHANNEL_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.max_receive_message_length", limits.MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", limits.MESSAGE_BYTES_MAX),
    # gRPC checks the size only after it has decompressed a response, so a hostile node could fill
    # 4 GiB with one. No server of Prism compresses.
    ("grpc.per_message_decompression", 0),
    ("grpc.http2.max_frame_size", limits.FRAME_BYTES_MAX),
    ("grpc.keepalive_time_ms", limits.KEEPALIVE_S * 1000),
    # In gRPC 1.76, this only limits the wait for TCP's acknowledgements, which the kernel of a
    # frozen peer still sends.
    ("grpc.keepalive_timeout_ms", 5000),
    # Long enough for a ping that is queued behind data on a slow link. Short enough that a client
    # leaves a frozen control node before its command is killed (`DISCONNECT_GRACE_S`).
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", int(limits.RECONNECT_MIN_S * 1000)),
    # Despite its name, this is also the minimum time that gRPC allows for one connection attempt.
    ("grpc.min_reconnect_backoff_ms", int(limits.CONNECT_TIMEOUT_S * 1000)),
    ("grpc.max_reconnect_backoff_ms", int(limits.RECONNECT_MAX_S * 1000)),
    # Connect directly, also if the environment names an HTTP proxy.
    ("grpc.enable_http_proxy", 0),
)


#: Extra metadata for the calls of the current context, in addition to the channel's metadata.
extra_metadata: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("extra_metadata", default=())


class ChannelWithMetadata(grpc.aio.Channel):
    """A channel that sends the same metadata with each call that has none of its own.

    Each call also gets the metadata in `extra_metadata`, such as the id of an HTTP request.

    It is not an interceptor, because an interceptor costs an additional task for each call.
    """

    def __init__(self, channel: grpc.aio.Channel, metadata: tuple[tuple[str, str], ...]) -> None:
        self._channel = channel
        self._metadata = metadata
        reuse_buffers()

    def unary_unary(self, *args: Any, **options: Any) -> Any:
        """Return a function that makes calls."""
        return self._wrap(self._channel.unary_unary(*args, **options))

    def unary_stream(self, *args: Any, **options: Any) -> Any:
        """Return a function that makes calls."""
        return self._wrap(self._channel.unary_stream(*args, **options))

    def stream_unary(
        self, method: str, request_serializer: Any = None, *args: Any, **options: Any
    ) -> Any:
        """Return a function that makes calls. A request may be a `Chunk`."""
        serialize = with_chunks(request_serializer)
        return self._wrap(self._channel.stream_unary(method, serialize, *args, **options))

    def stream_stream(
        self, method: str, request_serializer: Any = None, *args: Any, **options: Any
    ) -> Any:
        """Return a function that makes calls. A request may be a `Chunk`."""
        serialize = with_chunks(request_serializer)
        return self._wrap(self._channel.stream_stream(method, serialize, *args, **options))

    def _wrap(self, call: Any) -> Any:
        def start(*args: Any, **options: Any) -> Any:
            own = options.pop("metadata", None) or self._metadata
            metadata = (*own, *extra_metadata.get(), *trace_context.metadata())
            return call(*args, metadata=metadata, **options)

        return start

    async def __aenter__(self) -> "ChannelWithMetadata":
        """Return this channel."""
        await self._channel.__aenter__()
        return self

    async def __aexit__(self, *error: Any) -> None:
        """Close the channel."""
        await self._channel.__aexit__(*error)

    async def close(self, grace: float | None = None) -> None:
        """Close the channel."""
        await self._channel.close(grace)

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the state of the connection."""
        return self._channel.get_state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the state of the connection differs from `last_observed_state`."""
        await self._channel.wait_for_state_change(last_observed_state)

    async def channel_ready(self) -> None:
        """Wait until the channel is connected."""
        await self._channel.channel_ready()


def open_channel(
    address: str,
    role: PeerRole = PeerRole.CONTROL,
    options: Sequence[tuple[str, Any]] = CHANNEL_OPTIONS,
    node: str = "",
) -> grpc.aio.Channel:
    """Return a channel to an address. It connects at the first call, with TLS if TLS is enabled.

    Args:
        address: host:port.
        role: Role that the server's certificate must prove. Not checked without TLS.
        options: gRPC channel options.
        node: Name of the node that must be at this address; empty accepts any node.
    """
    credentials = tls.channel_credentials(role)
    if credentials is None:
        return grpc.aio.insecure_channel(address, options=options)
    secured = (*options, tls.target_name_option(role, node))
    return grpc.aio.secure_channel(address, credentials, options=secured)


def open_without_client_certificate(
    address: str, authorities: Authorities, options: Sequence[tuple[str, Any]] = CHANNEL_OPTIONS
) -> grpc.aio.Channel:
    """Return a channel to a control node whose certificate is signed by one of `authorities`."""
    secured = (*options, tls.target_name_option(PeerRole.CONTROL))
    return grpc.aio.secure_channel(address, authorities.channel_credentials(), options=secured)


class ChannelPool:
    """Keeps one channel per address, until this process gets another certificate.

    Args:
        role: Role of the servers at all these addresses.
        options: gRPC channel options, in addition to the usual ones.
    """

    def __init__(
        self, role: PeerRole = PeerRole.CONTROL, options: Sequence[tuple[str, Any]] = ()
    ) -> None:
        self._role = role
        self._options = tuple(dict((*CHANNEL_OPTIONS, _POOL_IDLE_TIMEOUT, *options)).items())
        self._channels: dict[tuple[str, str], grpc.aio.Channel] = {}
        #: The certificate that these channels use. After it has expired, they cannot reconnect.
        self._certificate = tls.current_certificate()
        #: Channels that use previous certificates. gRPC closes each when its last user is gone.
        self._old_channels: WeakSet[grpc.aio.Channel] = WeakSet()

    def get(self, address: str, node: str = "") -> grpc.aio.Channel:
        """Return the channel to an address, and open it at first use.

        Args:
            address: host:port.
            node: Name of the node that must be at this address; empty accepts any node.
        """
        certificate = tls.current_certificate()
        if certificate is not self._certificate:
            self._old_channels.update(self._channels.values())
            self._certificate = certificate
            self._channels = {}
        channel = self._channels.get((address, node))
        if channel is None:
            channel = open_channel(address, self._role, self._options, node)
            self._channels[address, node] = channel
        return channel

    async def close(self) -> None:
        """Close all channels. Calls in progress are cancelled."""
        channels = [*self._old_channels, *self._channels.values()]
        self._old_channels = WeakSet()
        self._channels = {}
        for channel in channels:
            await channel.close()
