"""The state of a container, as Docker's clients see it, and the events about its changes."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.anonymous import AnonymousVolume
from prism_cli.docker.box import Box
from prism_cli.docker.events import Events, Signal
from prism_cli.docker.health import Health
from prism_cli.docker.http import DockerError
from prism_cli.docker.networks import Network, Networks
from prism_cli.docker.output import STDERR, Output
from prism_cli.docker.settings import ContainerSettings, PublishedPort
from prism_cli.docker.values import new_id
from prism_client.aio.connection import Connection
from prism_client.aio.streams.execs import ExecStream
from prism_contract.errors import SandboxRestoredError

#: The exit status if the cluster ended a container before its program exited. Docker uses the same
#: status when its daemon loses a container.
EXIT_LOST: Final = 255
#: The exit status of a container whose last start has failed.
EXIT_NOT_STARTED: Final = 128
#: Maximum number of execs per container that can still be inspected.
_EXECS_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class Context:
    """The state and callbacks that all containers of an engine share.

    Attributes:
        template: The request for a sandbox without the settings of a container.
        containers: All containers, by their ids.
        spawn: Runs a coroutine as a task, which is cancelled when the engine closes.
        warn: Shows a warning to the user.
        forget: Deletes a removed container from the engine's tables.
    """

    connection: Connection
    template: pb.CreateSandboxRequest
    events: Events
    networks: Networks
    containers: Mapping[str, "ContainerState"]
    spawn: Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]
    warn: Callable[..., None]
    forget: Callable[["ContainerState"], None]


class ContainerState:
    """The state of a container. `Container` adds the operations that change it.

    Attributes:
        status: Docker's status: created, running, paused, restarting, exited, or removed.
        runs: The number of runs that have ended.
        networks: The container's aliases on each of its networks.
        volumes: The anonymous volumes, by mount path.
        box: The sandbox, or None until it is needed.
        stream: The exec stream of the running command, or None.
        ports: The published ports. Empty unless the container is running.
        changed: Notified at each change of `status`.
    """

    def __init__(
        self, context: Context, name: str, settings: ContainerSettings, image: tuple[str, str, int]
    ) -> None:
        self.id = new_id()
        self.name = name or f"prism_{self.id[:12]}"
        self.settings = settings
        self.context = context
        self.reference, self.image_id, self.image_bytes = image
        self.status = "created"
        self.exit_code = self.runs = self.restarts = 0
        self.error = ""
        self.is_out_of_memory = False
        self.create_ns = time.time_ns()
        self.start_ns = 0
        self.end_ns = 0
        self.networks: dict[Network, list[str]] = {}
        self.volumes: dict[str, AnonymousVolume] = {}
        self.box: Box | None = None
        self.stream: ExecStream | None = None
        self.ports: list[PublishedPort] = []
        self.health: Health | None = None
        self.execs: deque[str] = deque(maxlen=_EXECS_MAX)
        self.output = Output()
        self.changed = Signal()
        #: Whether a client has stopped the container. The restart policy then does not apply.
        self.is_stopped = False
        #: Whether a removal by a client is in progress.
        self.is_removing = False
        #: The message for the next exec, if a recovery has ended or restarted the command.
        self.unreported_loss: str | None = None

    @property
    def is_running(self) -> bool:
        """Whether Docker counts the container as running, which includes paused and restarting."""
        return self.status in ("running", "paused", "restarting")

    @property
    def start_error(self) -> str | None:
        """The error of the last start, or None if that start did not fail."""
        return self.error if self.exit_code == EXIT_NOT_STARTED else None

    def emit_event(self, action: str, **attributes: str) -> None:
        """Record an event."""
        config = self.settings.config
        common = {**config["Labels"], "image": config["Image"], "name": self.name}
        self.context.events.add("container", action, self.id, common | attributes)

    def emit_network_events(self, action: str) -> None:
        """Record an event for each network of the container."""
        for each in self.networks:
            attributes = {"name": each.name, "type": each.driver, "container": self.id}
            self.context.events.add("network", action, each.id, attributes)

    def set_status(self, status: str, action: str, **attributes: str) -> None:
        """Change the status, record the event `action`, and wake those who wait."""
        self.status = status
        self.emit_event(action, **attributes)
        self.changed.notify()

    async def wait_for(self, is_done: Callable[[], bool]) -> None:
        """Return when a condition about the status holds, or the container is removed."""
        while not is_done() and self.status != "removed":
            await self.changed.wait()

    @property
    def is_lost(self) -> bool:
        """Whether the cluster has ended the last run of the container."""
        return self.exit_code == EXIT_LOST and bool(self.error)

    def running_box(self) -> Box:
        """Return the sandbox. Raise DockerError if the container is not running or is paused."""
        if self.status == "paused":
            raise DockerError(409, f"container {self.id} is paused, unpause the container first")
        if self.status != "running" or self.box is None:
            loss = self.unreported_loss or (self.error if self.is_lost else "")
            why = f": {loss}" if loss else ""
            raise DockerError(409, f"container {self.id} is not running{why}")
        return self.box

    def raise_unreported_loss(self) -> None:
        """Raise SandboxRestoredError once after a recovery has ended or restarted the command.

        The node reports a loss only once, and usually to the stream of the container's command.
        """
        if (loss := self.unreported_loss) is not None:
            self.unreported_loss = None
            raise SandboxRestoredError(loss)

    async def record_lost(self, why: str) -> None:
        """Record that the cluster ended the command, so that clients do not blame the program."""
        self.exit_code = EXIT_LOST
        self.error = f"Prism has ended the container: {why}"
        self.context.warn(f"{self.name}: {self.error}")
        await self.output.add(STDERR, f"{self.error}\n".encode())

    async def record_lost_files(self, problem: str) -> None:
        """Record that output files are missing, so that the run does not look successful."""
        self.exit_code = self.exit_code or EXIT_LOST
        self.error = self.error or f"Prism: {problem}"
        self.context.warn(problem)
        await self.output.add(STDERR, f"Prism: {problem}\n".encode())
