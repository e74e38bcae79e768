"""Implements Harbor's environment interface. Each method behaves as in its Docker environment."""

import asyncio
import os
import re
import uuid
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from harbor.environments.base import ExecResult
from harbor.models.task.config import NetworkPolicy

from prism_client import AsyncSandbox, InvalidArgumentError, PrismError
from prism_client.aio.cleanup import complete
from prism_client.aio.composing.start import start_project
from prism_client.aio.connection import Connection
from prism_client.aio.copy_paths import resolve_local
from prism_client.aio.operations.batches import delete_all
from prism_client.compose.model import Project, Service
from prism_client.integrations.harbor.commands import run_command
from prism_client.integrations.harbor.definition import START_TIMEOUT_S, TaskDefinition
from prism_client.integrations.harbor.faults import Faults, raise_swallowed_cancellation
from prism_client.integrations.harbor.networks import MAIN, follows_policy
from prism_client.integrations.harbor.plugin import note_sandboxes
from prism_client.integrations.harbor.transfers import TRANSFER_PATTERN, check_unpacked_size
from prism_client.integrations.leases import KEPT_S, LEASE_S, Leases
from prism_client.integrations.task_volumes import own_volumes, remove_volumes
from prism_contract.downloads import parse_downloads
from prism_contract.threads import run_in_thread

#: Docker's exit status of a command that it cannot start.
_CANNOT_START: Final = 126
#: Harbor's oracle runs this script. It asks no model, so a second run loses nothing.
_SOLUTION: Final = "/solution/solve.sh"

_leases: Final = Leases()
#: Whether Harbor is setting up or running an agent in this task.
_is_agents_turn: Final = ContextVar("is_agents_turn", default=False)


def _to_label(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]", "-", text)[:63].strip("._-")


class PrismEnvironment(TaskDefinition):
    """The services of a task as sandboxes. A task without a compose file has only `main`."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._services: dict[str, Service] = {}
        self._sandboxes: dict[str, AsyncSandbox] = {}
        #: Ids of all sandboxes, also of those whose start has failed.
        self._created: list[str] = []
        self._volumes: list[str] = []
        #: The services whose network rules follow the policy of the trial's current phase.
        self._policy_services: list[str] = []
        self._known_faults: Faults | None = None
        #: Whether a start has begun, and its services have not come up.
        self._is_start_unfinished = False

    @property
    def _faults(self) -> Faults:
        # Harbor sets the id of the trial after the constructor.
        if self._known_faults is None:
            self._known_faults = Faults(Connection.shared(), self.context_id or uuid.uuid4())
        return self._known_faults

    @property
    def sandbox(self) -> AsyncSandbox:
        """The sandbox of the service `main`, in which the agent works."""
        return self._sandbox_of(MAIN)

    def _sandbox_of(self, service: str | None) -> AsyncSandbox:
        if not self._sandboxes:
            raise RuntimeError("there is no sandbox: start() was not called, or has failed")
        if (sandbox := self._sandboxes.get(service or MAIN)) is None:
            raise RuntimeError(f"no service {service}; there are {', '.join(self._sandboxes)}")
        return sandbox

    # ── Start and stop ───────────────────────────────────────────────────────────────────────────

    async def start(self, force_build: bool) -> None:
        """Start all services, and wait until they are healthy.

        Args:
            force_build: Build the task's Dockerfile, even if the task has an image or the cluster
                has the result of an earlier build.
        """
        raise_swallowed_cancellation()
        self._is_start_unfinished = True
        self._faults.raise_earlier()
        try:
            project = await run_in_thread(self._read_project, force_build)
            for warning in project.warnings:
                self.logger.info("%s", warning)
            project = await self._build_images(project, force_build)
            name = f"{project.name[:24].strip('-')}-{uuid.uuid4().hex[:10]}"
            project, self._volumes = own_volumes(project, name)
            self._policy_services = [each.name for each in project.services if follows_policy(each)]
            self._services = {each.name: self._complete(each) for each in project.services}
            services = tuple(self._services.values())
            await self._start_services(replace(project, name=name, services=services))
            self._is_start_unfinished = False
            note_sandboxes(self.context_id, [self.sandbox, *self._sandboxes.values()])
            if workdir := self.task_env_config.workdir:
                await self.sandbox.files.make_directory(workdir)
            await self._upload_environment_dir_after_start()
            await self.ensure_dirs(self._mount_targets(writable_only=True))
        except PrismError as error:
            # Harbor mistakes some of our exception names for errors of a model's API, and does not
            # retry.
            raise RuntimeError(error.message) from error

    async def _start_services(self, project: Project) -> None:
        def register(sandbox_id: str) -> None:
            self._created.append(sandbox_id)
            _leases.add(sandbox_id)

        trial = self.trial_paths.trial_dir
        labels = {"harbor-trial": _to_label(trial.name), "harbor-job": _to_label(trial.parent.name)}
        self._sandboxes = await start_project(
            Connection.shared(),
            project,
            {"labels": labels, "ttl": LEASE_S, "start_timeout": START_TIMEOUT_S},
            on_create=register,
            before_command=self._faults.watch,
            waits_for_quiet=True,
        )
        self.logger.debug("Started %s", ", ".join(each.name for each in self._sandboxes.values()))

    async def stop(self, delete: bool) -> None:
        """Delete the sandboxes, or leave them as they are for a day.

        Raises:
            RuntimeRequestError: A fault of the cluster has affected the trial. Harbor ignores
                errors while it collects artifacts, and would grade the trial without them.
        """
        await complete(lambda: self._release(delete))
        self._faults.raise_earlier()

    async def _release(self, delete: bool) -> None:
        sandboxes = self._sandboxes
        self._sandboxes = {}
        created = self._created
        self._created = []
        volumes = self._volumes
        self._volumes = []
        for each in created:
            _leases.remove(each)
        if parse_downloads(self.options.downloads).recording:
            await self._log_unrecorded(sandboxes)
        try:
            if delete or not sandboxes:
                for error in await delete_all(Connection.shared(), created):
                    raise error
                await remove_volumes(volumes)
                return
            await asyncio.gather(*map(self._keep, sandboxes.values()))
        except PrismError as error:
            self.logger.warning("The cluster deletes the sandboxes later: %s", error)

    async def _keep(self, sandbox: AsyncSandbox) -> None:
        try:
            await sandbox.update(ttl=KEPT_S)
        except PrismError as error:
            self.logger.warning("%s is not kept: %s", sandbox.name, error)
        else:
            self.logger.info("Kept for a day: prismctl exec -it %s sh", sandbox.name)

    async def _log_unrecorded(self, sandboxes: dict[str, AsyncSandbox]) -> None:
        """Log the downloads that the recording lacks. Otherwise a replay just scores 0."""
        for service, sandbox in sandboxes.items():
            try:
                log = (await sandbox.connections()).connections
            except PrismError as error:
                self.logger.debug("No log of the connections of %s: %s", service, error)
                continue
            if urls := [f"{each.url} ({each.detail})" for each in log if each.url]:
                self.logger.warning("The recording lacks requests of %s: %s", service, urls)

    async def stop_service(self, service: str) -> None:
        """End the processes of a service. Its files can still be downloaded."""
        async with self._faults.guard():
            await self._faults.check()
            self._faults.forget(service)
            await self._sandbox_of(service).stop()

    async def _apply_network_policy(self, network_policy: NetworkPolicy) -> None:
        async with self._faults.guard():
            for name in self._policy_services:
                rules = self._network_options(name, network_policy)
                await self._sandbox_of(name).update(
                    allow=rules["allow"], allow_dns=rules["allow_dns"]
                )

    async def attach(self) -> None:
        """Open a shell in `main`, for `harbor task start-env`."""
        shell = await asyncio.create_subprocess_exec(  # noqa: TID251
            "prismctl", "exec", "-it", self.sandbox.id, "bash"
        )
        await shell.wait()

    # ── Commands ─────────────────────────────────────────────────────────────────────────────────

    @contextmanager
    def scoped_exec_env(self, env: dict[str, str]) -> Generator[None, None, None]:
        """Mark the commands of the block as the agent's. Harbor opens it only around agents."""
        token = _is_agents_turn.set(True)
        try:
            with super().scoped_exec_env(env):
                yield
        finally:
            _is_agents_turn.reset(token)

    def _may_repeat(self, service: str, command: str) -> bool:
        """Return False for a command that may be a whole episode, which must not begin again.

        Without `repeat_with_network`, the node itself repeats no command that has asked a model.
        """
        is_agents = _is_agents_turn.get() and not command.lstrip("(").startswith(_SOLUTION)
        # A secret opens its hosts, even without network rules.
        is_open = self._has_network or bool(self._services[service].options.get("secrets"))
        return not (is_agents and is_open and self._faults.allows_repeats(service))

    async def exec(
        self,
        command: str,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        timeout_sec: int | None = None,
        user: str | int | None = None,
    ) -> ExecResult:
        """Run a command in `main` with bash.

        Raises:
            RuntimeError: The command takes longer than `timeout_sec`.
        """
        cwd = cwd or self.task_env_config.workdir
        env = self._merge_env(env)
        user = self._resolve_user(user)
        return await self._run(MAIN, ["bash", "-c", command], cwd, env, timeout_sec, user)

    async def service_exec(
        self,
        command: str,
        *,
        service: str | None = None,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        timeout_sec: int | None = None,
        user: str | int | None = None,
    ) -> ExecResult:
        """Run a command in a service. Services other than `main` may have no bash."""
        if service is None or service == MAIN:
            return await self.exec(command, cwd, env, timeout_sec, user)
        return await self._run(service, ["sh", "-c", command], cwd, env, timeout_sec, user)

    async def _run(
        self,
        service: str,
        argv: list[str],
        cwd: str | None,
        env: dict[str, str] | None,
        timeout_s: int | None,
        user: str | int | None,
    ) -> ExecResult:
        sandbox = self._sandbox_of(service)
        defaults = self._services[service]
        try:
            async with self._faults.guard():
                return await run_command(
                    sandbox,
                    argv,
                    cwd=cwd or defaults.working_dir,
                    env=env,
                    user=defaults.user if user is None else str(user),
                    timeout_s=timeout_s,
                    on_output=self._output_callback(),
                    may_repeat=self._may_repeat(service, argv[-1]),
                    has_model=service == MAIN and bool(self.options.model),
                )
        except InvalidArgumentError as error:  # such as an unknown user
            return ExecResult(stdout=f"{error.message}\n", return_code=_CANNOT_START)

    # ── Files ────────────────────────────────────────────────────────────────────────────────────

    async def upload_file(self, source_path: Path | str, target_path: str) -> None:
        """Copy a file into `main`."""
        async with self._faults.guard():
            await self.sandbox.files.upload(source_path, target_path)

    async def upload_dir(self, source_dir: Path | str, target_dir: str) -> None:
        """Copy the contents of a directory into a directory of `main`."""
        async with self._faults.guard():
            await self.sandbox.files.upload(f"{source_dir}/.", target_dir)

    async def download_file(self, source_path: str, target_path: Path | str) -> None:
        """Copy a file out of `main`."""
        await self.service_download_file(source_path, target_path)

    async def download_dir(self, source_dir: str, target_dir: Path | str) -> None:
        """Copy the contents of a directory of `main` into a directory.

        Harbor also asks for the logs after a failed start. There are no logs then, and an error
        here would hide the error of the start.
        """
        if not self._is_start_unfinished:
            await self.service_download_dir(source_dir, target_dir)

    async def download_dir_filtered(self, **arguments: Any) -> None:
        """Do the same as `download_dir` for some of the files."""
        if not self._is_start_unfinished:
            await super().download_dir_filtered(**arguments)

    async def service_download_file(
        self, source_path: str, target_path: Path | str, *, service: str | None = None
    ) -> None:
        """Copy a file out of a service."""
        os.makedirs(os.path.dirname(resolve_local(target_path)), exist_ok=True)
        await self._download(service, source_path, target_path)
        if Path(target_path).match(TRANSFER_PATTERN):
            await run_in_thread(check_unpacked_size, Path(target_path), self.options.copy_limit)

    async def service_download_dir(
        self, source_dir: str, target_dir: Path | str, *, service: str | None = None
    ) -> None:
        """Copy the contents of a directory of a service into a directory."""
        os.makedirs(resolve_local(target_dir), exist_ok=True)
        await self._download(service, f"{source_dir}/.", target_dir)

    async def _download(self, service: str | None, source: str, target: Path | str) -> None:
        # Every reward is downloaded through this method, so no reward is reported after a fault.
        async with self._faults.guard():
            await self._faults.check()
            await self._sandbox_of(service).files.download(
                source, target, limit=self.options.copy_limit
            )
