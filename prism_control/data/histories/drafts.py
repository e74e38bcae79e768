"""Lets a node write a new log for the leader, and waits until that log is safe (docs/adr/0230)."""

import asyncio
import contextlib
import random
import secrets
from collections.abc import AsyncIterator, Callable, Collection
from typing import Final

from prism.agent.v1 import steps_pb2

from prism_contract.errors import DeadlineError, WrongStateError
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext, commit
from prism_control.data.histories import readers
from prism_control.encoding.logs import log_proto
from prism_control.scheduler.replicas import NodeRoles
from prism_control.state.archive_commands import BeginDraft, SealDraft
from prism_control.state.logs import LogRow, first_replica
from prism_control.state.nodes import NodeRow, NodeState, object_store_of

#: The time to write and replicate a draft. A copy of a log gets more, according to its size.
_TIMEOUT_S: Final = 30.0
#: The slowest expected copy of a log. Small steps in an object store need a request each.
_BYTES_PER_S_MIN: Final = 10_000
#: No copy gets more time, however large its log is.
_TIMEOUT_MAX_S: Final = 6 * 3600.0
#: Time between two checks whether a draft is complete.
_POLL_S: Final = 0.1


class Drafts:
    """The drafts of one leader. All other drafts in the state are abandoned.

    Args:
        api: The leader.
        short_nodes: Returns the ids of the nodes that have a shortage.
    """

    def __init__(self, api: ApiContext, short_nodes: Callable[[], Collection[str]]) -> None:
        self._api = api
        self._short_nodes = short_nodes
        #: The ids of their logs.
        self.active: set[str] = set()

    def choose_writer(self, source: LogRow | None = None, *, is_retry: bool = False) -> NodeRow:
        """Return the node for a part, or for a copy of a log. Raises a WrongStateError."""
        machine = self._api.machine()
        nodes = NodeRoles(machine, self._short_nodes()).receivers
        if source is not None:
            nodes = [it for it in nodes if readers.can_read(it, source)]
            # A copy has the signature of its writer, so the node that has made the steps is best.
            nodes = [it for it in nodes if it.id == source.writer and not is_retry] or nodes
        nodes = [*filter(object_store_of, nodes)] or nodes
        if not nodes:
            raise WrongStateError("no suitable node is READY and takes data")
        node = random.choice(nodes)  # noqa: S311
        if self._needs_replica() and not first_replica("", node, machine.nodes()):
            raise WrongStateError("no other node takes a replica, and there is no object store")
        return node

    def _needs_replica(self) -> bool:
        return len([*self._api.machine().nodes()]) > 1

    @contextlib.asynccontextmanager
    async def written(
        self, node: NodeRow, owner: str, content: bytes | LogRow
    ) -> AsyncIterator[tuple[LogRow, list[NodeRow]]]:
        """Write a part or copy a log. The block must commit a use of it, or it is removed.

        Yields the complete log, and nodes that can confirm what its writer has said.

        Raises:
            PrismError: It was not written, or has no second replica.
        """
        api = self._api
        key = f"log-{secrets.token_hex(12)}"
        request = steps_pb2.WriteDraftRequest(log=key)
        timeout_s = _TIMEOUT_S
        if isinstance(content, bytes):
            request.part = content
            begin = BeginDraft(key, owner, node.id)
        else:
            request.source.CopyFrom(log_proto(content, node.id))
            begin = BeginDraft(key, owner, node.id, content.id, content.streams)
            request.removed = content.removed
            timeout_s = min(timeout_s + content.size_bytes / _BYTES_PER_S_MIN, _TIMEOUT_MAX_S)
        self.active.add(key)
        try:
            await commit(api, begin, 256)
            call = readers.steps_of(api, node).WriteDraft(request, **call_options(timeout_s))
            await call_agent(call, node.name)
            await commit(api, SealDraft(key), 64)
            log = await self._wait_until_safe(key, timeout_s)
            nodes = readers.readers_of(api.machine(), log)
            others = [it for it in nodes if it.id != node.id]
            yield log, others or (nodes if log.store or not self._needs_replica() else [])
        finally:
            self.active.remove(key)

    async def _wait_until_safe(self, log_id: str, timeout_s: float) -> LogRow:
        for _ in range(int(timeout_s / _POLL_S)):
            log = self._api.machine().histories.logs.rows.get(log_id)
            writer = log and self._api.machine().node(log.writer)
            if not (log and log.is_draft and writer and writer.state is NodeState.READY):
                break
            if log.is_complete and (log.store or len(log.holders) > self._needs_replica()):
                return log
            await asyncio.sleep(_POLL_S)
        raise DeadlineError("the new log has not got its replicas")
