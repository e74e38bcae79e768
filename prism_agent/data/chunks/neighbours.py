"""Other nodes as sources of chunks: directly, or through the leader."""

import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final
from weakref import WeakSet

import grpc
import zstandard
from cachetools import LRUCache
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.data.chunks.blob import CHUNK_BYTES, INDEX_BYTES_MAX, Blob
from prism_agent.data.chunks.fetcher import SourceError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.rpc import tls
from prism_contract.rpc.channels import CHANNEL_OPTIONS
from prism_contract.rpc.tls import PeerRole

#: For a request to a peer. It is short, because a program may be waiting.
_TIMEOUT_S: Final = 5.0
#: Longer, because the leader may first have to locate the data.
_LEADER_TIMEOUT_S: Final = 20.0
#: A source that has failed is tried last for this long.
_FAILURE_PENALTY_S: Final = 30.0
#: Size of the channel cache.
_CHANNELS_MAX: Final = 64
#: Close idle connections soon. No thread reads from them, so a peer that shuts down would have to
#: wait for them.
_OPTIONS: Final = (*CHANNEL_OPTIONS, ("grpc.client_idle_timeout_ms", 1000))


class Channels:
    """A thread-safe cache of gRPC channels to other nodes, for blocking calls."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._channels: LRUCache[tuple[object, ...], grpc.Channel] = LRUCache(_CHANNELS_MAX)
        self._certificate = tls.current_certificate()
        #: Also those that have left the cache. gRPC closes each when its last user is gone.
        self._opened: WeakSet[grpc.Channel] = WeakSet()

    def get(self, address: str, role: PeerRole, node: str) -> grpc.Channel:
        """Return a channel. The arguments are the same as for `open_channel`."""
        key = (address, role, node)
        with self._lock:
            if (certificate := tls.current_certificate()) is not self._certificate:
                self._certificate = certificate
                self._channels.clear()
            if (channel := self._channels.get(key)) is None:
                channel = self._channels[key] = _open(address, role, node)
                self._opened.add(channel)
        return channel

    def close(self) -> None:
        """End all calls."""
        with self._lock:
            for channel in [*self._opened]:
                channel.close()
            self._channels.clear()


def _open(address: str, role: PeerRole, node: str) -> grpc.Channel:
    if (credentials := tls.channel_credentials(role)) is None:
        return grpc.insecure_channel(address, _OPTIONS)
    options = (*_OPTIONS, tls.target_name_option(role, node))
    return grpc.secure_channel(address, credentials, options)


class NodeSource:
    """A `Source` that reads chunks from another node's ChunkService.

    Args:
        name: The name of the source in error messages.
        kind: For metrics: "neighbour" for an agent, and "leader" or "region" for the leader.
        channel: Returns the channel to the node, or raises a SourceError.
        request: Fields to merge into each request, which identify the image.
    """

    is_sequential = False

    def __init__(
        self,
        name: str,
        kind: str,
        channel: Callable[[], grpc.Channel],
        request: image_pb2.ReadChunksRequest,
    ) -> None:
        self.name = name
        self.kind = kind
        self._channel = channel
        self._request = request
        self._timeout_s = _TIMEOUT_S if kind == "neighbour" else _LEADER_TIMEOUT_S
        self._failed_s = float("-inf")
        #: The error of the last failed call; None if there was none.
        self.error: grpc.RpcError | None = None

    @property
    def has_failed(self) -> bool:
        """Whether a call has failed recently."""
        return time.monotonic() - self._failed_s < _FAILURE_PENALTY_S

    def read_index(self, blob_id: str) -> tuple[bytes, Sequence[int]]:
        """Return the index of a blob, and the chunk numbers to prefetch."""
        data = bytearray()
        first_reads = list[int]()
        request = image_pb2.ReadChunksRequest(blob=blob_id)
        for response in self._call(request, _LEADER_TIMEOUT_S if self.has_failed else 0):
            data += decompress(response.data, CHUNK_BYTES_MAX)
            first_reads = first_reads or [*response.first_reads]
            if len(data) > INDEX_BYTES_MAX:
                raise SourceError("it sends wrong data")
        return bytes(data), first_reads

    def read(
        self, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, None]:
        """Yield the chunks that the node has."""
        remaining = dict.fromkeys(numbers)
        while remaining:
            count = len(remaining)
            try:
                for each in self._call(image_pb2.ReadChunksRequest(blob=blob.id, chunks=remaining)):
                    data = decompress(each.data, CHUNK_BYTES)
                    if remaining.pop(each.chunk, False) is not None:
                        raise SourceError("it sends wrong data")
                    yield each.chunk, data, len(each.data)
                return
            except SourceError:
                # Retry as long as each attempt makes progress: the network may just be slow.
                if len(remaining) == count:
                    raise

    def _call(
        self, request: image_pb2.ReadChunksRequest, timeout_s: float = 0
    ) -> Iterator[image_pb2.ReadChunksResponse]:
        request.MergeFrom(self._request)
        try:
            stub = image_pb2_grpc.ChunkServiceStub(self._channel())
            call = stub.ReadChunks(request, timeout=timeout_s or self._timeout_s)
        except ValueError:  # the channel is closed
            raise SourceError("prism-agent is shutting down") from None
        try:
            yield from call
        except grpc.RpcError as error:
            self._failed_s = time.monotonic()
            self.error = error
            is_unreachable = error.code() in (
                grpc.StatusCode.UNAVAILABLE,
                grpc.StatusCode.DEADLINE_EXCEEDED,
            )
            raise SourceError(
                "it does not answer" if is_unreachable else str(error.details())[:200]
            ) from None
        finally:
            call.cancel()


def decompress(data: bytes, size_max: int) -> bytes:
    """Decompress a zstd frame. Raises a SourceError if the frame is invalid or too large."""
    try:
        # Check the size first: `decompress` allocates as much memory as the frame declares.
        if 0 < zstandard.frame_content_size(data) <= size_max:
            return zstandard.ZstdDecompressor().decompress(data)
    except zstandard.ZstdError:
        pass
    raise SourceError("it sends wrong data")
