"""Starts the services of a project: builds images, creates sandboxes, and runs the commands."""

import asyncio
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.building.build import build_image
from prism_client.aio.cleanup import cancel_and_wait, complete
from prism_client.aio.composing.binds import ServiceBinds
from prism_client.aio.composing.files import copy_files, make_working_directory
from prism_client.aio.composing.health import (
    check_command,
    find_check,
    read_image,
    wait_until_completed,
    wait_until_healthy,
    wait_until_quiet,
)
from prism_client.aio.composing.restarts import with_restarts
from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands
from prism_client.aio.operations.batches import delete_all
from prism_client.aio.operations.lifecycle import start_sandbox
from prism_client.aio.operations.nodes import get_node
from prism_client.aio.operations.volumes import get_volume
from prism_client.aio.options import SandboxOptions, make_request, start_timeout_s
from prism_client.aio.sandbox import AsyncSandbox, reference_of
from prism_client.aio.watching import READY, wait_until
from prism_client.compose.model import ComposeError, Condition, Project, Service
from prism_client.containers.commands import merge_command
from prism_client.options.table import BUILD_OPTIONS
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.keep_alive import only_keeps_alive
from prism_contract.limits import (
    DISK_BYTES_DEFAULT,
    MEMORY_BYTES_DEFAULT,
    NAME_LENGTH_MAX,
    RESERVED_MEMORY_DIVISOR,
)
from prism_contract.names import NODE_LABEL
from prism_contract.regions import ANY

#: Labels of all sandboxes of a project.
PROJECT_LABEL: Final = "compose"
SERVICE_LABEL: Final = "compose-service"
_PROJECT_OPTIONS: Final = frozenset({"labels", "ttl", "idle_timeout", "start_timeout", "history"})


async def start_project(
    connection: Connection,
    project: Project,
    options: SandboxOptions,
    on_output: Callable[[str], None] = lambda _: None,
    on_create: Callable[[str], None] = lambda _: None,
    before_command: Callable[[str, AsyncSandbox], Awaitable[None]] | None = None,
    waits_for_quiet: bool = False,
    on_binds: Callable[[ServiceBinds], None] | None = None,
) -> dict[str, AsyncSandbox]:
    """Start all services, and wait until they are healthy. If one fails, delete all.

    Args:
        connection: The connection to the cluster.
        project: The services.
        options: Options of all sandboxes: `labels`, `ttl`, `idle_timeout`, `start_timeout` and
            `history`.
        on_output: Called with the output of builds.
        on_create: Called with the id of each new sandbox, which may still wait for a node.
        before_command: Called with the name and the sandbox of each service, after its files are
            copied and before its command starts.
        waits_for_quiet: Also wait for services without a health check; see `wait_until_quiet`.
        on_binds: Called with the writable bind mounts of each service, whose changes the caller
            must copy back. If None, these mounts are only copies.

    Returns:
        The sandbox of each service, in the order of the project.

    Raises:
        ClientError: A service failed to start or is not healthy. The message names the service.
    """
    if unknown := options.keys() - _PROJECT_OPTIONS:
        raise TypeError(f"a project has no option {', '.join(sorted(unknown))}")
    start = _Start(connection, project, options, on_output, on_create, on_binds)
    try:
        await start.find_volumes()
        for service in project.services:
            await _for_service(service, start.build)
        await run_all(_for_service(service, start.create) for service in project.services)
        if before_command is not None:
            for name, sandbox in start.sandboxes.items():
                await before_command(name, sandbox)
        run = partial(start.run, waits_for_quiet=waits_for_quiet)
        await run_all(_for_service(service, run) for service in project.services)
        await run_all(_for_service(service, start.check) for service in project.services)
    except BaseException:
        await complete(start.delete)
        raise
    return {service.name: start.sandboxes[service.name] for service in project.services}


async def _for_service(service: Service, step: Callable[[Service], Awaitable[None]]) -> None:
    """Perform a step of the start, and add the name of the service to its error."""
    try:
        await step(service)
    except PrismError as error:
        if not error.message.startswith("services."):
            error.message = f"services.{service.name}: {error.message}"
        raise


async def run_all(work: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines at the same time. If one fails, cancel the others and wait for them."""
    # After a failure, a TaskGroup would drop a cancellation that arrives while it waits.
    tasks = [asyncio.get_running_loop().create_task(each) for each in work]
    try:
        if tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        for task in tasks:
            if task.done():
                task.result()
    finally:
        await cancel_and_wait(tasks)


def _reserved_memory(limits: pb.Limits) -> int:
    limit_bytes = limits.memory_bytes or MEMORY_BYTES_DEFAULT
    return limits.reserved_memory_bytes or limit_bytes // RESERVED_MEMORY_DIVISOR


class _Start:
    """A project that is being started."""

    def __init__(
        self,
        connection: Connection,
        project: Project,
        options: SandboxOptions,
        on_output: Callable[[str], None],
        on_create: Callable[[str], None],
        on_binds: Callable[[ServiceBinds], None] | None,
    ) -> None:
        self._connection = connection
        self._project = project
        self._options = options
        self._on_output = on_output
        self._on_create = on_create
        self._on_binds = on_binds
        self.sandboxes: dict[str, AsyncSandbox] = {}
        #: The volumes that exist under their old names; see `Project.old_volume_names`.
        self._old_volumes: dict[str, str] = {}
        #: Image of each service that was built.
        self._built: dict[str, str] = {}
        #: Id of the node that has the project's volumes. Empty if there are none.
        self._node_id = ""
        self._started = {service.name: asyncio.Event() for service in project.services}
        self._healthy = {service.name: asyncio.Event() for service in project.services}
        #: The exec id of each service's command. Empty for a service without a command.
        self._exec_ids: dict[str, str] = {}
        connected = [each for each in project.services if each.networks]
        names = dict.fromkeys(name for each in connected for name in each.networks)
        #: The segment of the private network for each network of the project.
        self._segments = {name: f"network-{number}" for number, name in enumerate(names, 1)}
        self._private = self._private_network(connected) if len(connected) > 1 else None

    def _private_network(self, services: list[Service]) -> pb.PrivateNetwork:
        limits = [make_request("host", self._options_of(each)).spec.limits for each in services]
        return pb.PrivateNetwork(
            # The random suffix keeps two running instances of the project apart.
            name=f"{self._project.name}-{uuid.uuid4().hex[:12]}",
            cpu_millicores=sum(each.reserved_cpu_millicores for each in limits),
            memory_bytes=sum(map(_reserved_memory, limits)),
            disk_bytes=sum(each.disk_bytes or DISK_BYTES_DEFAULT for each in limits),
            sandboxes=len(services),
        )

    def _options_of(self, service: Service) -> SandboxOptions:
        options: SandboxOptions = {**self._options, **service.options}  # type: ignore[typeddict-item]
        name = service.name.lower().replace("_", "-").replace(".", "-").strip("-")
        options["name"] = f"{self._project.name}-{name}"[:NAME_LENGTH_MAX].strip("-")
        options["labels"] = {
            **service.options.get("labels", {}),
            **self._options.get("labels", {}),
            PROJECT_LABEL: self._project.name,
            SERVICE_LABEL: service.name,
        }
        volumes = options.get("volumes", {})
        options["volumes"] = {self._old_volumes.get(key, key): it for key, it in volumes.items()}
        if self._node_id and not options.get("near"):
            selector = options.get("node_selector", {})
            options["node_selector"] = {**selector, NODE_LABEL: self._node_id}
        return options

    async def find_volumes(self) -> None:
        """Find the volumes of the project that exist already, and choose their node."""
        names = (name for it in self._project.services for name in it.options.get("volumes", {}))
        for name in dict.fromkeys(names):
            node_id = await self._node_of_volume(name)
            old_name = self._project.old_volume_names.get(name)
            if old_name and (old_node_id := await self._node_of_volume(old_name)) is not None:
                if node_id is not None:
                    raise ComposeError(
                        f"volumes: both {old_name} and {name} exist, and each can have the files "
                        f"of this volume. Choose one in the file with `name: {old_name}` or "
                        f"`name: {name}`, or remove the other with `prismctl volume rm`"
                    )
                self._old_volumes[name] = old_name
                node_id = old_node_id
            self._node_id = self._node_id or node_id or ""

    async def _node_of_volume(self, name: str) -> str | None:
        """Return the id of a volume's node: empty if it has none, None if there is no volume."""
        try:
            return (await get_volume(self._connection, name)).node_id
        except NotFoundError:
            return None

    async def build(self, service: Service) -> None:
        """Build the image of a service, if it has a `build` section."""
        build = service.build
        if build is None:
            return
        image = service.image or f"localhost/{self._project.name}/{service.name.lower()}:latest"
        options: Any = {key: it for key, it in service.options.items() if key in BUILD_OPTIONS}
        if self._node_id:
            selector = options.get("node_selector", {})
            options["node_selector"] = {**selector, NODE_LABEL: self._node_id}
        await build_image(
            self._connection,
            build.directory,
            image,
            {
                "dockerfile": build.dockerfile or "",
                "target": build.target,
                "args": build.args,
                "on_output": self._on_output,
            },
            options,
        )
        self._built[service.name] = image

    async def create(self, service: Service) -> None:
        """Create the sandbox of a service, and copy its files into it."""
        options = self._options_of(service)
        image = self._built.get(service.name, service.image)
        connection = self._connection
        if not service.may_pull and image != "host":
            if connection.config.region in ("", ANY):  # another region would pull the image
                connection = connection.in_one_region()
            try:
                await read_image(self._connection, image)
            except NotFoundError as error:
                raise ComposeError(
                    f"services.{service.name}.pull_policy: {error.message}"
                ) from None
        request = make_request(image, options)
        if service.may_get_rules:
            request.spec.network.mode = pb.NETWORK_MODE_EGRESS
        private = self._private if service.networks else None
        if private is not None:
            request.spec.network.private.CopyFrom(private)
            request.spec.network.private.hostnames.extend(service.hostnames)
            request.spec.network.private.segments.extend(
                self._segments[name] for name in service.networks
            )
        timeout_s = start_timeout_s(options)
        _, record = await start_sandbox(connection, request, timeout_s, self._on_create)
        sandbox = self.sandboxes[service.name] = AsyncSandbox(self._connection, record)
        if private is not None:
            # A node connects one member at a time, which can take longer than a call may wait.
            # And a command must not start before the names of the other services exist.
            await wait_until(connection, record, READY, timeout_s=timeout_s)
        if service.architecture:
            await self._check_architecture(service, record)
        if self._on_binds is not None and service.writable_binds:
            bound = {each.target for each in service.writable_binds}
            others = tuple(each for each in service.files if each.target not in bound)
            await copy_files(sandbox, replace(service, files=others))
            binds = ServiceBinds(self._connection, record, service)
            await binds.push()
            self._on_binds(binds)
        else:
            await copy_files(sandbox, service)
        await make_working_directory(sandbox, service)
        if request.spec.seal or any(mount.seal for mount in request.spec.mounts):
            await sandbox.restart()

    async def _check_architecture(self, service: Service, record: pb.Sandbox) -> None:
        node = await get_node(self._connection.to(record), record.node_id)
        if node.architecture != service.architecture:
            raise ComposeError(
                f"services.{service.name}.platform: {service.architecture} is not supported: the "
                f"node has {node.architecture}; choose nodes with `x-prism: {{node_selector: …}}`"
            )

    async def run(self, service: Service, waits_for_quiet: bool) -> None:
        """Start the command of a service after its dependencies, and wait until it is healthy."""
        sandbox = self.sandboxes[service.name]
        for name, condition in service.depends_on.items():
            await self._wait_for(service, name, condition)
        settings: dict[str, Any] = {}
        if service.image != "host":
            image = self._built.get(service.name, service.image)
            settings = await read_image(reference_of(sandbox).connection, image)
        entrypoint, command = merge_command(settings, service.entrypoint, service.command)
        argv = [*entrypoint, *command]
        self._exec_ids[service.name] = await self._start_command(service, sandbox, argv, settings)
        self._started[service.name].set()
        conditions = {each.depends_on.get(service.name) for each in self._project.services}
        if "service_completed_successfully" in conditions and "service_healthy" not in conditions:
            # A job, such as a migration, may have the image of a server and never pass its check.
            return
        if check := find_check(settings, service):
            exec_id = self._exec_ids[service.name]
            await wait_until_healthy(sandbox, service, check, exec_id)
            self._healthy[service.name].set()
        elif "service_healthy" in conditions:
            raise ComposeError(
                f"services.{service.name}.healthcheck: is missing, and another service waits for it"
            )
        elif waits_for_quiet:
            await wait_until_quiet(sandbox, argv)

    async def _wait_for(self, service: Service, name: str, condition: Condition) -> None:
        await self._started[name].wait()
        if condition == "service_healthy":
            await self._healthy[name].wait()
        elif condition == "service_completed_successfully":
            other = next(each for each in self._project.services if each.name == name)
            if other.restart.is_always:
                raise ComposeError(
                    f"services.{name}.restart: it never ends, but {service.name} waits for that"
                )
            await wait_until_completed(self.sandboxes[name], other, self._exec_ids[name])

    async def _start_command(
        self, service: Service, sandbox: AsyncSandbox, argv: list[str], settings: dict[str, Any]
    ) -> str:
        """Start the command of a service, and return its id."""
        if not argv:
            return ""
        has_input = service.has_input or service.has_terminal
        request = commands.describe(
            argv,
            cwd=service.working_dir,
            user=service.user,
            stdin=has_input,
            terminal=(24, 80) if service.has_terminal else None,
            omit_from_logs=not service.is_logged,
        )
        # A detached command has no input. Other commands also outlast their stream.
        request.detach = not has_input
        # A sandbox needs no such command, so its loss with a node is no error.
        request.restarts = only_keeps_alive(argv)
        if service.restart.name != "no":
            request.listed_argv[:] = argv
            own = map("=".join, service.options.get("env", {}).items())
            env = [*(settings.get("Env") or ()), *own]
            request.argv[:] = with_restarts(argv, service.restart, env)
        stream = await commands.open_stream(reference_of(sandbox), request)
        stream.close()
        return stream.exec_id

    async def check(self, service: Service) -> None:
        """Check that the command of a service has not failed."""
        exec_id = self._exec_ids[service.name]
        await check_command(self.sandboxes[service.name], service, exec_id)

    async def delete(self) -> None:
        """Delete all sandboxes. Errors are ignored, so that they do not hide the original error."""
        ids = defaultdict[Connection, list[str]](list)
        for sandbox in self.sandboxes.values():
            ids[reference_of(sandbox).connection].append(sandbox.id)
        for connection, sandbox_ids in ids.items():
            with suppress(PrismError):
                await delete_all(connection, sandbox_ids)
