"""The services for the node's resources and health, and for the disk space of its volumes."""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final, NoReturn

from prism.node.v1 import node_pb2, node_pb2_grpc
from prism.volume.v1 import volume_pb2, volume_pb2_grpc

from prism_agent.api.health import Health
from prism_agent.api.requests import Context
from prism_agent.api.resources import Resources
from prism_agent.data.disks.volumes import Volumes
from prism_contract.errors import NotServedError, WrongStateError
from prism_contract.threads import start_in_thread

#: Time for the response of CrashNode to leave before the node falls silent.
_CRASH_DELAY_S: Final = 0.2
#: Calls that were sent during a crash arrive just after it, and must not cause another one.
_AFTER_CRASH_S: Final = 3.0


class NodeService(node_pb2_grpc.NodeServiceServicer):
    """Serves the state of this node. Calls about other nodes are refused."""

    def __init__(
        self, resources: Resources, health: Health, crash: Callable[[float], None]
    ) -> None:
        self._resources = resources
        self._health = health
        self._crash = crash
        #: The monotonic time before which CrashNode is refused.
        self._next_crash_s = -math.inf

    async def GetResources(
        self, request: node_pb2.GetResourcesRequest, context: Context
    ) -> node_pb2.GetResourcesResponse:
        """Return the node's resources, measured now."""
        return self._resources.measure()

    async def GetHealth(
        self, request: node_pb2.GetHealthRequest, context: Context
    ) -> node_pb2.GetHealthResponse:
        """Return the result of all health checks, run now."""
        return self._health.measure()

    async def CrashNode(
        self, request: node_pb2.CrashNodeRequest, context: Context
    ) -> node_pb2.CrashNodeResponse:
        """Crash right after the response."""
        if time.monotonic() < self._next_crash_s:
            raise WrongStateError("the node has just crashed")
        self._next_crash_s = math.inf

        def crash() -> None:
            self._crash(request.downtime.ToNanoseconds() / 1e9)
            self._next_crash_s = time.monotonic() + _AFTER_CRASH_S

        asyncio.get_running_loop().call_later(_CRASH_DELAY_S, crash)
        return node_pb2.CrashNodeResponse(silence=request.downtime)

    async def _refuse(self, request: object, context: Context) -> NoReturn:
        raise NotServedError("this call on a node's port (send it to a control node, port 8008)")

    ListNodes = GetNode = CordonNode = UncordonNode = DeleteNode = DrainNode = _refuse
    WatchNodes = _refuse  # type: ignore[assignment]  # it yields nothing


class VolumeService(volume_pb2_grpc.VolumeServiceServicer):
    """Reports the disk usage of the volumes on this node."""

    def __init__(self, volumes: Volumes) -> None:
        self._volumes = volumes

    async def ListVolumes(
        self,
        request: volume_pb2.ListVolumesRequest,
        context: Context,
    ) -> volume_pb2.ListVolumesResponse:
        """Return the ids and the used space of all volumes on this node, in one page."""
        # A file server can block the thread for ever. It only reads, so it is safe to abandon.
        used_bytes = await start_in_thread(self._volumes.used_bytes)
        return volume_pb2.ListVolumesResponse(
            volumes=[
                volume_pb2.Volume(id=volume_id, used_bytes=size)
                for volume_id, size in used_bytes.items()
            ]
        )
