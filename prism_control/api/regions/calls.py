"""Calls to other regions on behalf of clients. The other region checks the caller again."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

import grpc.aio
from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import NotFoundError, PrismError, RegionUnreachableError
from prism_contract.limits import MIB
from prism_contract.names import shorten
from prism_contract.rpc.call_end import CallEnd
from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.status import RemoteError, from_rpc_error
from prism_control.api.sandboxes.batches import failed_item
from prism_control.calls.agent_calls import early_failure, encode, method_kind
from prism_control.calls.forward import SAFE_TO_RESEND, regional_metadata
from prism_control.calls.shared_channels import start_call
from prism_control.state.machine import Machine
from prism_control.state.regions import RegionRow
from prism_daemon_base.grpc_server.call import ServerCall

Batch = TypeVar(
    "Batch", sandbox_pb2.BatchCreateSandboxesRequest, sandbox_pb2.BatchDeleteSandboxesRequest
)
#: Both batch responses have the results in the same field.
_Results: Final = sandbox_pb2.BatchCreateSandboxesResponse
#: Size limit of the merged results of a batch, which must fit into a message of 4 MiB.
_RESULTS_BYTES_MAX: Final = 3 * MIB
#: The fields of a spec that are left out of larger results of deletes, as in a single region.
_LARGE_FIELDS: Final = (
    "env", "start_command", "mounts", "labels", "node_selector", "network", "volumes", "secrets",
)  # fmt: skip
#: Time that is reserved for the response from the farthest region, and for passing it to the
#: client.
_MARGIN_S: Final = 0.5
_SANDBOXES: Final = sandbox_pb2.DESCRIPTOR.services_by_name["SandboxService"]
#: The methods that return a sandbox.
_RETURN_SANDBOX: Final = frozenset(
    f"/{_SANDBOXES.full_name}/{method.name}"
    for method in _SANDBOXES.methods
    if method.output_type is sandbox_pb2.Sandbox.DESCRIPTOR
)
_FORK: Final = f"/{_SANDBOXES.full_name}/ForkSandbox"
#: For this time, clients are told to retry if no control node of a region responds, because the
#: control nodes may be restarting. After that, the calls fail at once.
_RETRY_WINDOW_S: Final = 5.0
#: The delay before a retry that clients are told during that time.
_RETRY_AFTER_S: Final = 0.2


class RegionCalls:
    """Forwards the current call to another region. Responses stay encoded.

    Args:
        peers: Channels to control nodes.
    """

    def __init__(self, peers: ChannelPool) -> None:
        self._peers = peers
        #: By the id of the cluster: the index of the control node to call.
        self._address_indexes: dict[str, int] = {}
        #: By the id of the cluster: monotonic time of the first failure after the last answer.
        self._silent_since_s: dict[str, float] = {}

    async def answer(
        self, row: RegionRow, path: str, request: Any, timeout_s: float | None
    ) -> bytes:
        """Return the response to a unary call. Sandboxes in it get the name of the region.

        Raises:
            RemoteError: The region has reported an error.
            RegionUnreachableError: The region does not answer.
        """
        address_index = self._address_indexes.get(row.cluster_id, 0)
        call = self._open(row, address_index, path, request, timeout_s)
        end = CallEnd(call)
        try:
            answer: bytes = await call
        except grpc.aio.AioRpcError as error:
            remote = from_rpc_error(await end.error() or error)
            raise self._record_failure(row, address_index, remote) from None
        self._silent_since_s.pop(row.cluster_id, None)
        # Protobuf merges two concatenated messages into one.
        if path in _RETURN_SANDBOX:
            return answer + sandbox_pb2.Sandbox(region=row.name).SerializeToString()
        if path == _FORK:
            forks = sandbox_pb2.ForkSandboxResponse.FromString(answer)
            for sandbox in forks.sandboxes:
                sandbox.region = row.name
            return forks.SerializeToString()
        return answer

    async def answer_in_time(
        self, machine: Machine, region: str, path: str, request: Message, left_s: float
    ) -> bytes:
        """Like `answer`, but with a timeout that ends before the client's deadline."""
        row = machine.region(region)
        if row is None:
            raise no_region(region)
        return await self.answer(row, path, request, max(left_s - _MARGIN_S, left_s / 2))

    async def spread(
        self,
        machine: Machine,
        path: str,
        batch: Batch,
        regions: Sequence[str | None],
        left_s: float,
        serve_here: Callable[[Batch], Awaitable[bytes]],
    ) -> bytes:
        """Send each region its part of a batch, and return the merged, encoded response.

        Args:
            machine: The replicated state.
            path: The method.
            batch: The batch call's request.
            regions: The region of each item; None means this one.
            left_s: The time until the client's deadline.
            serve_here: Returns the encoded response to the part of this region.
        """
        parts: dict[str | None, list[int]] = {}
        for position, region in enumerate(regions):
            parts.setdefault(region, []).append(position)
        if list(parts) == [None]:
            return await serve_here(batch)

        async def serve(region: str | None) -> Sequence[sandbox_pb2.ItemResult]:
            part: Any = batch
            if len(parts) > 1:
                items: list[Any] = [batch.requests[position] for position in parts[region]]
                part = type(batch)(requests=items)
            try:
                if region is None:
                    return _Results.FromString(await serve_here(part)).results
                answer = await self.answer_in_time(machine, region, path, part, left_s)
            except PrismError as error:
                if len(parts) == 1:
                    raise
                return [failed_item(error)] * len(parts[region])
            results = _Results.FromString(answer).results
            for result in results:
                if result.HasField("sandbox"):
                    result.sandbox.region = region
            return results

        by_position: dict[int, sandbox_pb2.ItemResult] = {}
        for region, results in zip(parts, await asyncio.gather(*map(serve, parts)), strict=True):
            by_position.update(zip(parts[region], results, strict=True))
        merged = _Results(results=[each for _, each in sorted(by_position.items())])
        if merged.ByteSize() > _RESULTS_BYTES_MAX:
            is_delete = isinstance(batch, sandbox_pb2.BatchDeleteSandboxesRequest)
            shorten_spec = _remove_large_fields if is_delete else _remove_hosts
            for result in merged.results:
                if result.HasField("sandbox"):
                    shorten_spec(result.sandbox.spec)
                    result.sandbox.ClearField("placement")
        return merged.SerializeToString()

    async def stream(
        self, row: RegionRow, path: str, request: Any, context: ServerCall
    ) -> AsyncIterator[bytes]:
        """Yield the responses to a streaming call. Raises the same errors as `answer`."""
        address_index = self._address_indexes.get(row.cluster_id, 0)
        call = self._open(row, address_index, path, request, context.time_remaining())
        end = CallEnd(call)
        try:
            if (failure := await early_failure(call)) is not None:
                raise self._record_failure(row, address_index, failure)
            async for response in call:
                self._silent_since_s.pop(row.cluster_id, None)
                yield response
        except grpc.aio.AioRpcError:
            if (error := await end.error()) is not None:
                raise self._record_failure(row, address_index, from_rpc_error(error)) from None
        finally:
            call.cancel()

    def _open(
        self, row: RegionRow, address_index: int, path: str, request: Any, timeout_s: float | None
    ) -> Any:
        channel = self._peers.get(row.api[address_index % len(row.api)])
        call = getattr(channel, method_kind(path))(path, request_serializer=encode)
        metadata = regional_metadata(row.name)
        return start_call(
            channel, request, lambda: call(request, timeout=timeout_s, metadata=metadata)
        )

    def _record_failure(self, row: RegionRow, address_index: int, error: RemoteError) -> PrismError:
        """Switch to another control node if that may help. Return the error for the client."""
        # UNAVAILABLE without ErrorInfo means that the connection has failed.
        is_silent = error.reason == "UNAVAILABLE"
        # A control node that responds may still be cut off from its leader. Many calls fail
        # together, and only the first failure switches to the next control node.
        if is_silent or error.reason in SAFE_TO_RESEND:
            self._address_indexes[row.cluster_id] = max(
                address_index + 1, self._address_indexes.get(row.cluster_id, 0)
            )
        if not is_silent:
            self._silent_since_s.pop(row.cluster_id, None)
            return error
        # Connect to all control nodes of the region concurrently, because each attempt can take
        # seconds.
        states = {self._peers.get(each).get_state(try_to_connect=True) for each in row.api}
        now_s = time.monotonic()
        is_recent = now_s - self._silent_since_s.setdefault(row.cluster_id, now_s) < _RETRY_WINDOW_S
        may_answer = is_recent or states != {grpc.ChannelConnectivity.TRANSIENT_FAILURE}
        return RegionUnreachableError(
            f"the region {row.name} does not answer: see `prismctl region info {row.name}`",
            retry_after_s=_RETRY_AFTER_S if may_answer else None,
            metadata={"region": row.name},
        )


def _remove_hosts(spec: sandbox_pb2.SandboxSpec) -> None:
    for use in spec.secrets:
        use.ClearField("hosts")


def _remove_large_fields(spec: Message) -> None:
    for name in _LARGE_FIELDS:
        spec.ClearField(name)


def no_region(name: str) -> NotFoundError:
    """Return the error for a region that does not exist."""
    text = f"there is no region {shorten(name)}: see `prismctl region ls`"
    return NotFoundError(text, field="region")
