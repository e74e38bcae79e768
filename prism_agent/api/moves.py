"""The service with which the leader moves volumes and stopped sandboxes from and to this node."""

from google.protobuf import empty_pb2
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_agent.api.requests import Context
from prism_agent.cluster.moves import Moves


class MoveService(agent_pb2_grpc.MoveServiceServicer):
    """Serves both ends of a move."""

    def __init__(self, moves: Moves) -> None:
        self._moves = moves

    async def OfferMove(
        self, request: agent_pb2.OfferMoveRequest, context: Context
    ) -> agent_pb2.OfferMoveResponse:
        """On the source node: let the target node read the data of a move."""
        return await self._moves.offer(request)

    async def ReceiveMove(
        self, request: agent_pb2.ReceiveMoveRequest, context: Context
    ) -> empty_pb2.Empty:
        """On the target node: fetch the data of a move from the source node."""
        await self._moves.receive(request)
        return empty_pb2.Empty()
