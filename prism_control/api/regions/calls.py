"""Calls to other regions on behalf of clients. The other region checks the caller again."""

import time
from collections.abc import AsyncIterator
from typing import Any, Final

import grpc.aio
from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2

from prism_common.errors import PrismError, RegionUnreachableError
from prism_common.rpc.channels import ChannelPool
from prism_common.rpc.status import from_rpc_error
from prism_control.api.agent_calls import early_failure, encode, method_kind
from prism_control.api.forward import regional_metadata
from prism_control.state.regions import RegionRow
from prism_rpc.call import ServerCall

_SANDBOXES: Final = sandbox_pb2.DESCRIPTOR.services_by_name["SandboxService"]
#: The methods that return a sandbox.
_RETURN_SANDBOX: Final = frozenset(
    f"/{_SANDBOXES.full_name}/{method.name}"
    for method in _SANDBOXES.methods
    if method.output_type is sandbox_pb2.Sandbox.DESCRIPTOR
)
#: For so long, clients are told to try again if a region does not answer: another of its control
#: nodes may answer. After that, their calls fail at once.
_PATIENCE_S: Final = 5.0
_RETRY_AFTER_S: Final = 0.2


class RegionCalls:
    """Passes the call that is being served on to another region. Answers stay encoded.

    Args:
        peers: Channels to control nodes.
    """

    def __init__(self, peers: ChannelPool) -> None:
        self._peers = peers
        #: Changes the control node that is asked after a failure.
        self._turns: dict[str, int] = {}
        #: By the id of the cluster: monotonic time of the first failure after the last answer.
        self._silent_since_s: dict[str, float] = {}

    async def answer(
        self, row: RegionRow, path: str, request: Any, timeout_s: float | None
    ) -> bytes:
        """Return the only answer to a call. If it is a sandbox, it gets the name of the region.

        Raises:
            RemoteError: The region has reported an error.
            RegionUnreachableError: It does not answer.
        """
        try:
            answer: bytes = await self._open(row, path, request, timeout_s)
        except grpc.aio.AioRpcError as error:
            raise self._error(error, row) from None
        self._silent_since_s.pop(row.cluster_id, None)
        if path in _RETURN_SANDBOX:  # two messages after each other are read as one
            return answer + sandbox_pb2.Sandbox(region=row.name).SerializeToString()
        return answer

    async def results(
        self, row: RegionRow, path: str, request: Message, timeout_s: float | None
    ) -> list[sandbox_pb2.ItemResult]:
        """Return the results of a batch, whose sandboxes get the name of the region."""
        answer = await self.answer(row, path, request, timeout_s)
        # Both batch responses have the results in the same field.
        results = list(sandbox_pb2.BatchCreateSandboxesResponse.FromString(answer).results)
        for result in results:
            if result.HasField("sandbox"):
                result.sandbox.region = row.name
        return results

    async def stream(
        self, row: RegionRow, path: str, request: Any, context: ServerCall
    ) -> AsyncIterator[bytes]:
        """Yield the answers to a call. Errors are those of `answer`."""
        call = self._open(row, path, request, context.time_remaining())
        try:
            if (failure := await early_failure(call)) is not None:
                raise failure
            async for response in call:
                self._silent_since_s.pop(row.cluster_id, None)
                yield response
        except grpc.aio.AioRpcError as error:
            raise self._error(error, row) from None
        finally:
            call.cancel()

    def _open(self, row: RegionRow, path: str, request: Any, timeout_s: float | None) -> Any:
        address = row.api[self._turns.get(row.cluster_id, 0) % len(row.api)]
        call = getattr(self._peers.get(address), method_kind(path))(path, request_serializer=encode)
        return call(request, timeout=timeout_s, metadata=regional_metadata(row.name))

    def _error(self, error: grpc.aio.AioRpcError, row: RegionRow) -> PrismError:
        remote = from_rpc_error(error)
        # Without ErrorInfo, the connection has failed.
        if remote.reason != "UNAVAILABLE":
            self._silent_since_s.pop(row.cluster_id, None)
            return remote
        self._turns[row.cluster_id] = self._turns.get(row.cluster_id, 0) + 1
        now_s = time.monotonic()
        is_new = now_s - self._silent_since_s.setdefault(row.cluster_id, now_s) < _PATIENCE_S
        return RegionUnreachableError(
            f"the region {row.name} does not answer: see `prismctl region info {row.name}`",
            retry_after_s=_RETRY_AFTER_S if is_new else None,
            metadata={"region": row.name},
        )
