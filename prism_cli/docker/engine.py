"""The Docker engine: its containers, and the state that they share."""

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.anonymous import AnonymousVolume
from prism_cli.docker.container import Container
from prism_cli.docker.events import Events
from prism_cli.docker.http import API_VERSION, API_VERSION_MIN, Call, DockerError, refuse
from prism_cli.docker.images import Images
from prism_cli.docker.networks import Networks
from prism_cli.docker.state import ContainerState, Context
from prism_cli.docker.values import allows_platform, find_by_prefix, is_set, new_id
from prism_client.aio.connection import Connection
from prism_client.aio.operations.batches import delete_all
from prism_client.aio.operations.nodes import list_nodes
from prism_client.aio.streams.execs import ExecStream
from prism_client.aio.watching import list_sandboxes
from prism_contract.errors import PrismError
from prism_contract.numerals import parse_integer

logger = logging.getLogger(__name__)

#: The label on all sandboxes of an engine. Its value is the engine's id.
ENGINE_LABEL: Final = "docker-engine"
#: If the engine is killed or its machine is lost, the cluster deletes its sandboxes after this
#: time.
LEASE_S: Final = 900.0
#: Number of renewals per lease period, so that several renewals may fail.
_RENEWALS: Final = 6
#: Maximum number of distinct warnings that are remembered, so that each is shown only once.
_WARNINGS_MAX: Final = 1000

_Handler = TypeVar("_Handler", bound=Callable[..., Awaitable[Any]])
_ROUTES: Final[list[tuple[list[str], re.Pattern[str], Callable[..., Awaitable[Any]]]]] = []
_NO_SWARM: Final = "This node is not a swarm manager. Prism does not support Docker's swarm mode"
#: Unsupported parts of Docker's API. Each entry has a path pattern, an HTTP status and advice.
_UNSUPPORTED_PATHS: Final = (
    (
        r"/(session|grpc)",
        501,
        "Prism has no BuildKit: set DOCKER_BUILDKIT=0 and COMPOSE_BAKE=false",
    ),
    (r"/auth", 501, "the cluster pulls the images, so log in with: prismctl image login"),
    (r"/(swarm|nodes|services|tasks|secrets|configs)\b.*", 503, _NO_SWARM),
    (
        r"/containers/[^/]+/attach/ws|/images/search|/system/df|/(plugins|distribution)\b.*",
        501,
        "",
    ),
)


def route(methods: str, path: str) -> Callable[[_Handler], _Handler]:
    """Register a handler. It receives the engine, the call, and a value for each {} in the path."""

    def add(handler: _Handler) -> _Handler:
        _ROUTES.append((methods.split(), re.compile(path.replace("{}", "(.+)")), handler))
        return handler

    return add


@dataclass(eq=False, slots=True)
class Exec:
    """A command that a client has defined for a container.

    Attributes:
        streams: The numbers of the output streams that the client has requested.
        stream: The exec stream of the running command, or None.
        exit_code: The exit code, or None until the command has ended.
    """

    id: str
    container: Container
    start: pb.ExecStart
    streams: set[int]
    has_input: bool
    detach_keys: bytes
    is_started: bool = False
    stream: ExecStream | None = None
    exit_code: int | None = None


class Engine:
    """Serves Docker's Engine API with sandboxes.

    Containers and networks are deleted when the engine closes.

    Args:
        connection: The connection to the cluster.
        template: The request for a sandbox, with the defaults of all containers.
        build_options: The same defaults as options of the SDK, for builds.
        print_line: Shows a line to the user.
        lease_s: See `LEASE_S`.

    Attributes:
        volumes: The Docker name and the labels of each volume, by its name in the cluster.
        anonymous: The anonymous volumes of its containers, by their names.
        created: The volume ids and the untagged image references that this engine has created.
        parents: Maps the id of each committed image to the id of the container's image.
    """

    def __init__(
        self,
        connection: Connection,
        template: pb.CreateSandboxRequest,
        build_options: Mapping[str, Any],
        print_line: Callable[[str], None],
        lease_s: float = LEASE_S,
    ) -> None:
        self.id = new_id()[:12]
        self.connection = connection
        self.template = template
        self._print_line = print_line
        self.build_options = build_options
        self._lease_s = lease_s
        template.spec.labels[ENGINE_LABEL] = self.id
        template.spec.ttl.FromNanoseconds(round(lease_s * 1e9))
        # Docker has no quotas, so its clients do not try again.
        template.wait_for_quota = True
        self.events = Events()
        self.images = Images(connection)
        self.networks = Networks()
        self.containers: dict[str, Container] = {}
        self.names: dict[str, Container] = {}
        self.execs: dict[str, Exec] = {}
        self.volumes: dict[str, tuple[str, dict[str, str]]] = {}
        self.anonymous: dict[str, AnonymousVolume] = {}
        self._architecture = ""
        self.parents: dict[str, str] = {}
        self.created: set[str] = set()
        self.context = Context(
            connection,
            template,
            events=self.events,
            networks=self.networks,
            containers=self.containers,
            spawn=self.spawn,
            warn=self.warn,
            forget=self._forget,
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._warnings: set[str] = set()
        #: Whether `close` could not copy back all changes of bind mounts.
        self.has_lost_changes = False
        self.spawn(self._renew_leases())

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine as a task, which is cancelled when the engine closes."""
        task = asyncio.get_running_loop().create_task(work)  # `close` waits for it
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            logger.error("prismctl has a bug", exc_info=error)

    def warn(self, *messages: str) -> None:
        """Show each warning once. Many clients do not show the warnings in responses."""
        for message in [each for each in messages if each not in self._warnings]:
            if len(self._warnings) < _WARNINGS_MAX:
                self._warnings.add(message)
            self._print_line(message)

    async def nodes(self) -> list[node_pb2.Node]:
        """Return the nodes that are ready. Errors of the call are ignored."""
        with suppress(PrismError):
            nodes = await list_nodes(self.connection)
            return [each for each in nodes if each.state == node_pb2.NODE_STATE_READY]
        return []

    async def architecture(self) -> str:
        """Return the most common architecture of the nodes, or amd64 if there is no node yet."""
        if not self._architecture:
            counts = Counter(it.architecture for it in await self.nodes() if it.architecture)
            self._architecture = max(counts, key=counts.__getitem__, default="")
        return self._architecture or "amd64"

    async def check_platform(self, call: Call) -> None:
        """Refuse a pull or a build for a platform that differs from the nodes' platform."""
        if not call.text("platform") or allows_platform(call, await self.architecture()):
            return
        why = f"the nodes run linux/{await self.architecture()}"
        raise refuse(f"the platform {call.text('platform')}", why)

    def warn_ignored_parameters(self, call: Call, action: str, names: str) -> None:
        """Warn of each of these hints that a request sets."""
        for name in names.split():
            if is_set(call, name):
                self.warn(f"Prism ignores the parameter {name} of {action}")

    def container(self, reference: str) -> Container:
        """Return a container by its name, its id or the beginning of its id."""
        container = self.names.get(reference.removeprefix("/"))
        container = container or find_by_prefix(self.containers, reference)
        if container is None:
            raise DockerError(404, f"No such container: {reference}")
        return container

    def add(self, container: Container) -> None:
        """Add a new container, and give it its anonymous volumes."""
        settings = container.settings
        names = {each.target: each.source for each in settings.mounts if each.is_anonymous}
        for name in {*names.values()} - settings.new_volumes - self.anonymous.keys():
            why = "Prism removes an anonymous volume with its last container"
            raise DockerError(400, f"get {name}: no such volume: {why}")
        for path, name in names.items():
            container.volumes[path] = self.anonymous.setdefault(name, AnonymousVolume(name))
            container.volumes[path].users.add(container.id)
        self.containers[container.id] = self.names[container.name] = container

    def _forget(self, container: ContainerState) -> None:
        del self.containers[container.id], self.names[container.name]
        for key in container.execs:
            self.execs.pop(key, None)
        for volume in container.volumes.values():
            volume.leave(container.id)
            if not volume.users:
                self.anonymous.pop(volume.name, None)

    async def handle(self, call: Call) -> Any:
        """Dispatch a request to its handler."""
        requested = ".".join(map(str, call.version))
        if call.version > tuple(map(parse_integer, API_VERSION.split("."))):
            text = f"is too new. Maximum supported API version is {API_VERSION}"
            raise DockerError(400, f"client version {requested} {text}")
        if call.version < tuple(map(parse_integer, API_VERSION_MIN.split("."))):
            text = f"is too old. Minimum supported API version is {API_VERSION_MIN}"
            raise DockerError(400, f"client version {requested} {text}")
        for pattern, status, advice in _UNSUPPORTED_PATHS:
            if re.fullmatch(pattern, call.path):
                raise DockerError(status, advice or f"Prism does not support {call.path}")
        for methods, path, handler in _ROUTES:
            if call.method in methods and (match := path.fullmatch(call.path)):
                return await handler(self, call, *match.groups())
        raise DockerError(404, "page not found")

    async def _renew_leases(self) -> None:
        while True:
            await asyncio.sleep(self._lease_s / _RENEWALS)
            await asyncio.gather(
                *(it.renew_lease(self._lease_s) for it in self.containers.values())
            )

    async def close(self) -> list[PrismError]:
        """Copy bind mount changes to this machine, and delete all sandboxes. Return the errors."""
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for volume in self.anonymous.values():
            volume.close()
        boxes = [each.box for each in self.containers.values() if each.box]
        running = (each.box for each in self.containers.values() if each.box and each.is_running)
        for problems in await asyncio.gather(*(box.pull_mounts_at_exit() for box in running)):
            self.warn(*problems)
            self.has_lost_changes |= bool(problems)
        # The list also has the sandboxes of builds, and sandboxes whose creation was just
        # interrupted.
        request = pb.ListSandboxesRequest(label_selector={ENGINE_LABEL: self.id})
        errors: list[PrismError] = []
        for connection in {self.connection, *(each.connection for each in boxes)}:
            try:
                sandboxes, _ = await list_sandboxes(connection, request)
                errors += await delete_all(connection, (each.id for each in sandboxes))
            except PrismError as error:
                errors.append(error)
        return errors
