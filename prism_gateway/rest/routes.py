"""Finds the RPC for a request, by the annotation `google.api.http` of each RPC."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from google.api import annotations_pb2
from google.protobuf.descriptor import Descriptor, MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from prism.access.v1 import access_pb2, login_pb2
from prism.cluster.v1 import cluster_pb2, join_pb2
from prism.history.v1 import history_pb2
from prism.image.v1 import image_pb2
from prism.node.v1 import node_group_pb2, node_pb2
from prism.project.v1 import project_pb2
from prism.recording.v1 import recording_pb2
from prism.region.v1 import region_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.secret.v1 import secret_pb2
from prism.snapshot.v1 import files_pb2, snapshot_pb2
from prism.volume.v1 import volume_pb2

from prism_client.aio.links import Stubs
from prism_gateway.responses import RefusedError

#: The services of the API, by the names of their stubs in `prism_client.aio.links.Stubs`.
SERVICES: Final[dict[str, ServiceDescriptor]] = {
    "sandboxes": sandbox_pb2.DESCRIPTOR.services_by_name["SandboxService"],
    "snapshots": snapshot_pb2.DESCRIPTOR.services_by_name["SnapshotService"],
    "snapshot_files": files_pb2.DESCRIPTOR.services_by_name["SnapshotFileService"],
    "histories": history_pb2.DESCRIPTOR.services_by_name["HistoryService"],
    "images": image_pb2.DESCRIPTOR.services_by_name["ImageService"],
    "registries": image_pb2.DESCRIPTOR.services_by_name["RegistryService"],
    "volumes": volume_pb2.DESCRIPTOR.services_by_name["VolumeService"],
    "recordings": recording_pb2.DESCRIPTOR.services_by_name["RecordingService"],
    "secrets": secret_pb2.DESCRIPTOR.services_by_name["SecretService"],
    "projects": project_pb2.DESCRIPTOR.services_by_name["ProjectService"],
    "access": access_pb2.DESCRIPTOR.services_by_name["AccessService"],
    "logins": login_pb2.DESCRIPTOR.services_by_name["LoginService"],
    "node_groups": node_group_pb2.DESCRIPTOR.services_by_name["NodeGroupService"],
    "regions": region_pb2.DESCRIPTOR.services_by_name["RegionService"],
    "nodes": node_pb2.DESCRIPTOR.services_by_name["NodeService"],
    "cluster": cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"],
    "joining": join_pb2.DESCRIPTOR.services_by_name["JoinService"],
}
_SEARCHES: Final = ("ListHistories", "CountHistories", "SummarizeHistories", "ListSteps")
VARIABLE: Final = re.compile(r"\{([\w.]+)(=\*\*)?\}")


@dataclass(frozen=True, slots=True, eq=False)
class Route:
    """One RPC, as its annotation describes it in HTTP.

    Attributes:
        service: Name of the stub of its service.
        rpc: Descriptor of the RPC.
        http_method: Such as "GET".
        template: Path with variables, such as "/v1/sandboxes/{sandbox}".
        body: Field of the request that the HTTP body holds; "*": all that are not in the path;
            empty: there is no body, and the fields are in the query.
        response_body: Field of the response that is the HTTP body; empty means the whole response.
    """

    service: str
    rpc: MethodDescriptor
    http_method: str
    template: str
    body: str
    response_body: str

    @property
    def is_public(self) -> bool:
        """Whether the RPC needs no token, because people log in with it."""
        return self.service == "logins"

    @property
    def is_search(self) -> bool:
        """Whether a `warning` in the response means that it is incomplete."""
        return self.rpc.name in _SEARCHES

    @property
    def is_upload(self) -> bool:
        """Whether the body of the request consists of plain bytes."""
        return self.body not in ("", "*") and _is_bytes(self.rpc.input_type, self.body)

    @property
    def is_download(self) -> bool:
        """Whether the body of the response consists of plain bytes."""
        return bool(self.response_body)

    @property
    def is_watch(self) -> bool:
        """Whether the call only reads, and responds with a stream of messages."""
        is_stream = self.rpc.server_streaming and not self.rpc.client_streaming
        return is_stream and self.http_method == "GET" and not self.is_download

    @property
    def is_socket(self) -> bool:
        """Whether clients can make the call over a WebSocket."""
        return self.is_watch or (self.rpc.client_streaming and self.rpc.server_streaming)

    @property
    def needs_socket(self) -> bool:
        """Whether only a WebSocket can make the call: a GET cannot send data into a connection."""
        return self.rpc.name == "ForwardPort"

    def new_request(self) -> Message:
        """Return an empty request message."""
        return GetMessageClass(self.rpc.input_type)()

    def find_stub(self, stubs: Stubs) -> Any:
        """Return the function that makes the call."""
        return getattr(getattr(stubs, self.service), self.rpc.name)


def _is_bytes(message: Descriptor, field: str) -> bool:
    return message.fields_by_name[field].type == message.fields_by_name[field].TYPE_BYTES


def read_routes() -> Iterator[Route]:
    """Yield the routes of all RPCs for clients."""
    for service, descriptor in SERVICES.items():
        for rpc in descriptor.methods:
            rule = rpc.GetOptions().Extensions[annotations_pb2.http]
            http_method = rule.WhichOneof("pattern")
            if http_method is None:
                continue  # only daemons call it
            template = getattr(rule, http_method)
            yield Route(service, rpc, http_method.upper(), template, rule.body, rule.response_body)


def _to_pattern(template: str) -> re.Pattern[str]:
    """Return the regular expression for a path template.

    A variable is one segment without a colon, because a colon begins the name of an action. The
    variable `{name=**}` is everything up to the end.
    """
    parts = []
    end = 0
    for found in VARIABLE.finditer(template):
        parts.append(re.escape(template[end : found.start()]))
        parts.append("(.+)" if found[2] else "([^/:]+)")
        end = found.end()
    return re.compile("".join(parts) + re.escape(template[end:]))


class Router:
    """Finds the route of a path."""

    def __init__(self) -> None:
        self._routes = [
            (_to_pattern(route.template), VARIABLE.findall(route.template), route)
            for route in read_routes()
        ]

    def find(self, http_method: str, path: str) -> tuple[Route, dict[str, bytes]]:
        """Return the route for a request, and the values of the variables in its path.

        Args:
            http_method: Such as "GET"; empty means a WebSocket.
            path: Path as the client has sent it, with percent-encoding.

        Raises:
            RefusedError: No route matches.
        """
        allowed = []
        for pattern, variables, route in self._routes:
            if (found := pattern.fullmatch(path)) is None:
                continue
            if http_method == route.http_method or (not http_method and route.is_socket):
                if http_method and route.needs_socket:
                    raise RefusedError(
                        400,
                        "only a WebSocket can use this path; for HTTP, open the URL that `prismctl "
                        "sandbox url SANDBOX PORT` prints",
                    )
                values = map(unquote_to_bytes, found.groups())
                names = (name for name, _ in variables)
                return route, dict(zip(names, values, strict=True))
            allowed.append(route.http_method)
        if not allowed:
            raise RefusedError(404, f"{path[:200]}: there is nothing here; see /openapi.json")
        if not http_method:
            raise RefusedError(400, f"{path[:200]}: this is not a WebSocket")
        raise RefusedError(405, f"{http_method} is not possible here; use {' or '.join(allowed)}")
