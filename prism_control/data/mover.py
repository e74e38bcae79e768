"""The leader's task that moves volumes and stopped sandboxes off nodes.

The pure module `scheduler.moves` chooses the moves, and the state machine decides how each ends.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from msgspec.structs import replace
from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.image.v1 import image_pb2

from prism_contract.errors import PrismError, WrongStateError
from prism_contract.limits import MIB
from prism_contract.names import generate_id
from prism_control.batching.clock import monotonic_ms
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import ApiContext, commit
from prism_control.encoding.rows import assignment_proto, sanitize_agent_text
from prism_control.metrics import LeaderMetrics
from prism_control.state.machine import Machine
from prism_control.state.moves import BeginMove, CancelMove, FinishMove, MoveRow, spec_after_move

logger = logging.getLogger(__name__)

#: Time between two passes, unless a move ends earlier.
_INTERVAL_S: Final = 0.5
#: Timeout for each step of a move, plus one second for each MiB that the disks can hold.
_STEP_TIMEOUT_S: Final = 600.0
#: Maximum characters of an agent's error that operators see.
_PROBLEM_LENGTH_MAX: Final = 300


class Mover:
    """Carries out moves while this member leads.

    Args:
        api: This control node.
        short_nodes: Returns the ids of the nodes that have a shortage.
        metrics: Metrics of the leader.
    """

    def __init__(
        self, api: ApiContext, short_nodes: Callable[[], Collection[str]], metrics: LeaderMetrics
    ) -> None:
        self._api = api
        self._short_nodes = short_nodes
        self._metrics = metrics
        #: Set when a move has ended.
        self._wake = asyncio.Event()
        #: Ids of the moves whose data agents are copying now.
        self._copying: set[str] = set()

    async def run(self) -> None:
        """Do this work whenever this member is the leader, until cancelled."""
        while True:
            if self._api.forwarder.leads:
                await self._lead()
            await asyncio.sleep(_INTERVAL_S)

    async def _lead(self) -> None:
        api = self._api
        new_id = partial(generate_id, "move")
        running: dict[MoveRow, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while api.forwarder.leads:
                self._wake.clear()
                running = {move: task for move, task in running.items() if not task.done()}
                # Cancel the moves that have failed, and the moves of earlier leaders.
                for move in set(api.machine().moves()) - running.keys():
                    with contextlib.suppress(PrismError):
                        # After a failure, the next pass finds the move again.
                        await api.submit(CancelMove(move.id), 64)
                machine = api.machine()
                for move, task in running.items():
                    if move.id in self._copying and machine.move(move.id) is None:
                        self._metrics.moves.labels("cancelled").inc()
                        task.cancel()
                planned = api.memory.moves.plan(
                    machine, monotonic_ms(), self._short_nodes(), running, new_id
                )
                running |= {move: group.create_task(self._move(move)) for move in planned}
                await self._detach()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_INTERVAL_S):
                        await self._wake.wait()
            for task in running.values():
                task.cancel()

    async def _detach(self) -> None:
        api = self._api
        due = api.memory.moves.detachments(api.machine(), monotonic_ms(), api.clock.now_ms())
        if due:
            with contextlib.suppress(PrismError):  # a later pass finds these sandboxes again
                await api.submit_all([(it, 64 * len(it.sandbox_ids)) for it in due])

    async def _move(self, move: MoveRow) -> None:
        api = self._api
        problem = None
        try:
            await commit(api, BeginMove(move), 64 * (1 + len(move.sandbox_ids + move.volumes)))
            await self._copy(move)
            await commit(api, FinishMove(move.id), 64)
            logger.info("moved %s", _describe(api.machine(), move))
        except PrismError as error:
            target = api.machine().node(move.target_id)
            text = sanitize_agent_text(error.message, _PROBLEM_LENGTH_MAX)
            problem = f"the move to {move.target_id if target is None else target.name} has failed"
            problem += f": {text}"
            logger.warning("cannot move %s: %s", _describe(api.machine(), move), text)
        self._metrics.moves.labels("failed" if problem else "made").inc()
        api.memory.moves.finish(move, monotonic_ms(), problem)
        self._wake.set()

    async def _copy(self, move: MoveRow) -> None:
        """Return when the target has all data of a move on its disk."""
        machine = self._api.machine()
        if machine.move(move.id) is None:
            raise WrongStateError("the move was cancelled")
        source = machine.find_node(move.source_id)
        target = machine.find_node(move.target_id)
        rows = [row for row in map(machine.sandbox_by_id, move.sandbox_ids) if row is not None]
        volumes = [row for row in map(machine.volume, move.volumes) if row is not None]
        # The files of a network volume stay where they are.
        volumes = [row for row in volumes if not row.directory]
        size_bytes = sum(it.spec.disk_bytes for it in rows) + sum(it.size_bytes for it in volumes)
        options = call_options(_STEP_TIMEOUT_S + size_bytes / MIB)
        offer = agent_pb2.OfferMoveRequest(
            move_id=move.id, sandbox_ids=move.sandbox_ids, volume_ids=(row.id for row in volumes)
        )
        agents: list[agent_pb2_grpc.MoveServiceAsyncStub] = [
            agent_pb2_grpc.MoveServiceStub(self._api.channel_to(node)) for node in (source, target)
        ]
        self._copying.add(move.id)
        try:
            data = await call_agent(agents[0].OfferMove(offer, **options), source.name)
            # The source node must not be able to choose which files the target node writes.
            if set(data.disks) != {*offer.sandbox_ids, *offer.volume_ids}:
                raise WrongAnswerError(f"node {source.name} has offered other disks")
            request = agent_pb2.ReceiveMoveRequest(
                move_id=move.id,
                source=image_pb2.Neighbour(
                    name=source.name, address=source.address, is_certified=source.is_certified
                ),
                offer=data,
                volume_bytes={row.id: row.size_bytes for row in volumes},
            )
            for row in rows:
                moved = replace(row, spec=spec_after_move(row.spec))
                assignment = assignment_proto(moved, with_spec=True)
                request.sandboxes.add(assignment=assignment, runtime=row.runtime)
            await call_agent(agents[1].ReceiveMove(request, **options), target.name)
        finally:
            self._copying.remove(move.id)


def _describe(machine: Machine, move: MoveRow) -> str:
    nodes = (machine.node(key) for key in (move.source_id, move.target_id))
    source, target = ("a removed node" if node is None else node.name for node in nodes)
    return f"{', '.join(move.sandbox_ids + move.volumes)} from {source} to {target}"
