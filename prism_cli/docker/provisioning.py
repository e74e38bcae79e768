"""Creates the sandbox of a container, gives it its files, and deletes it."""

import asyncio
import io
from collections import deque
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import PurePath
from typing import IO, Any, Final, TypeVar

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.box import Box
from prism_cli.docker.hardening import relax_fixed_ulimits
from prism_cli.docker.http import DockerError
from prism_cli.docker.state import ContainerState
from prism_contract.egress import HOSTNAMES_MAX, parse_hostname
from prism_contract.errors import InvalidArgumentError, SandboxRestoredError
from prism_contract.limits import MIB

_Result = TypeVar("_Result")

#: Maximum total size of the archives that are buffered in memory until a container has a sandbox.
_POSTPONED_BYTES_MAX: Final = 16 * MIB


class Provisioner:
    """Provides the sandbox of one container. The container serializes the calls that change it."""

    def __init__(self, container: ContainerState) -> None:
        self._container = container
        #: The timeout of a pending wait for the sandbox. `cancel_wait` expires it.
        self._wait_timeout: asyncio.Timeout | None = None
        #: Archives to write once the sandbox exists, each with the owner for its files.
        self._postponed: deque[tuple[bytes, str]] = deque()

    @property
    def is_waiting(self) -> bool:
        """Whether work in `unless_removed` is in progress."""
        return self._wait_timeout is not None

    def cancel_wait(self) -> None:
        """Cancel the work in `unless_removed`, because the container is being removed."""
        if self._wait_timeout is not None and not self._wait_timeout.expired():
            self._wait_timeout.reschedule(0)

    async def get_box(self) -> Box:
        """Return the sandbox. It is created at the first call, and gets the buffered archives."""
        container = self._container
        if container.status == "removed":
            raise DockerError(404, f"No such container: {container.id}")
        if container.box is None:
            creation = Box.create(
                container.context.connection,
                sandbox_request(container),
                container.settings,
                self._fill_volumes,
            )
            container.box = await self.unless_removed(creation)
            for path, volume in container.volumes.items():
                await volume.settle(container.id, container.box, path)
        while self._postponed:
            data, owner = self._postponed[0]
            await container.box.write_archive(io.BytesIO(data), "/", owner)
            self._postponed.popleft()
        return container.box

    def postpone(self, archive: IO[bytes], owner: str) -> bool:
        """Buffer an archive for `/` until the sandbox exists. Return False if it is not buffered.

        Compose copies secrets and configs into a new container while the old one still writes to
        their anonymous volumes. A sandbox that is created then would miss the later writes.
        """
        container = self._container
        if container.box is not None or all(
            it.users <= {container.id} for it in container.volumes.values()
        ):
            return False
        free_bytes = _POSTPONED_BYTES_MAX - sum(len(data) for data, _ in self._postponed)
        data = archive.read(free_bytes + 1)
        if fits := 0 < len(data) <= free_bytes:
            self._postponed.append((data, owner))
        return fits

    async def _fill_volumes(self, box: Box) -> None:
        container = self._container
        for path, volume in container.volumes.items():
            if volume.has_files and volume.users != {container.id}:
                container.context.warn(
                    f"Prism gives {container.name} its own copy of the anonymous volume at "
                    f"{path}; to share files, use a named volume"
                )
            await volume.copy_to(box, path)

    async def unless_removed(self, work: Coroutine[Any, Any, _Result]) -> _Result:
        """Return the result of work that may wait long for capacity. A removal cancels it."""
        timeout_s = 0 if self._container.is_removing else None
        try:
            async with asyncio.timeout(timeout_s) as self._wait_timeout:
                return await work
        except TimeoutError:
            raise DockerError(
                409, "container is marked for removal and cannot be started"
            ) from None
        finally:
            self._wait_timeout = None

    async def collect_shared_files(self) -> None:
        """Copy to this machine what the containers on the same networks have written to its mounts.

        In a compose project, a service often reads what an earlier one has prepared. Containers
        without a common network are left out: harnesses run hundreds of them with one cache.
        """
        container = self._container
        sources = [PurePath(it.source) for it in container.settings.mounts if it.kind == "bind"]
        networks = {each for each in container.networks if each.private}
        for other in list(container.context.containers.values()) if sources and networks else ():
            is_neighbour = other is not container and not networks.isdisjoint(other.networks)
            if is_neighbour and any(_may_write_to(other, each) for each in sources):
                await self.unless_removed(_pull_mounts(other))

    async def delete_box(self) -> None:
        """Delete the sandbox, after saving the anonymous volumes that other containers use."""
        container = self._container
        if container.box is not None:
            if any(each.users != {container.id} for each in container.volumes.values()):
                await container.box.stop()  # so that nothing writes during the copy
            for volume in container.volumes.values():
                await volume.save(container.id)
            await container.box.delete()


def sandbox_request(container: ContainerState) -> pb.CreateSandboxRequest:
    """Return the request that creates the sandbox of a container."""
    request = pb.CreateSandboxRequest()
    request.CopyFrom(container.context.template)
    # As in Docker, the host name is the beginning of the id.
    request.name = container.id[:12]
    spec = request.spec
    spec.image = container.reference
    spec.env["HOSTNAME"] = container.settings.config["Hostname"] or request.name
    spec.MergeFrom(container.settings.spec)
    relax_fixed_ulimits(spec, container.name)
    for mount in spec.mounts:
        mount.no_copy |= mount.path in container.volumes and container.volumes[mount.path].has_files
    if all(each.is_internal for each in container.networks):
        spec.ClearField("network")
    names = [container.name, *(alias for each in container.networks.values() for alias in each)]
    hostnames: dict[str, None] = {}
    for name in (*names, container.settings.config["Hostname"], request.name):
        # Skip names that are not valid host names, since DNS cannot resolve them.
        with suppress(InvalidArgumentError):
            hostnames[parse_hostname(name, "alias")] = None
    for network in container.networks:
        if network.private:
            network.is_used = True
            spec.network.private.name = network.private
            spec.network.private.segments.append(network.id[:12])
            spec.network.private.hostnames[:] = list(hostnames)[:HOSTNAMES_MAX]
    if spec.network.private.name and (rest := list(hostnames)[HOSTNAMES_MAX:]):
        container.context.warn(
            f"{container.name} has too many names: Prism ignores {', '.join(rest)}"
        )
    return request


def _may_write_to(container: ContainerState, path: PurePath) -> bool:
    """Return whether a writable bind mount contains a local path, or lies below it."""
    return any(
        path.is_relative_to(it.source) or PurePath(it.source).is_relative_to(path)
        for it in container.settings.mounts
        if it.kind == "bind" and not it.is_read_only
    )


async def _pull_mounts(container: ContainerState) -> None:
    """Copy back the changes of a running container. Its next exec or its end reports errors."""
    if container.box is not None and container.status in ("running", "paused"):
        try:
            container.context.warn(*await container.box.pull())
        except SandboxRestoredError as loss:
            container.unreported_loss = loss.message
