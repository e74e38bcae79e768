"""The standard health service, grpc.health.v1."""

from collections.abc import Iterable
from typing import Any, Final

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.notifier import Notifier

#: The response, by whether a service is serving; None means that the service is unknown.
_RESPONSES: Final = {
    True: HealthCheckResponse(status=HealthCheckResponse.SERVING),
    False: HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING),
    None: HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN),
}


class HealthService:
    """Reports whether a port (service name "") and its services are serving.

    gRPC's own implementation stops notifying all watchers of a service when one of them ends.
    """

    def __init__(self) -> None:
        self._is_serving = {"": True}
        self._is_stopping = False
        self._changed = Notifier()

    def set_serving(self, names: Iterable[str], *, is_serving: bool) -> None:
        """Set the status of services. Does nothing after `stop`."""
        if not self._is_stopping:
            self._is_serving.update(dict.fromkeys(names, is_serving))
            self._changed.notify()

    def stop(self) -> None:
        """Report from now on that no service is serving."""
        self.set_serving(tuple(self._is_serving), is_serving=False)
        self._is_stopping = True

    async def Check(self, request: HealthCheckRequest, context: ServerCall) -> Any:  # noqa: N802
        """Return the status of a service."""
        if request.service not in self._is_serving:
            await context.abort(grpc.StatusCode.NOT_FOUND)
        return _RESPONSES[self._is_serving[request.service]]

    async def Watch(self, request: HealthCheckRequest, context: ServerCall) -> None:  # noqa: N802
        """Send the status of a service, and then each change."""
        while True:
            is_serving = self._is_serving.get(request.service)
            await context.write(_RESPONSES[is_serving])
            while self._is_serving.get(request.service) == is_serving:
                await self._changed.wait()
