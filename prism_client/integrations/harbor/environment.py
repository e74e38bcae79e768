"""Implements Harbor's environment interface. Each method behaves as in its Docker environment."""

import asyncio
import hashlib
import json
import os
import re
import uuid
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from harbor.environments.base import BaseEnvironment, ExecResult, SandboxBuildFailedError
from harbor.environments.capabilities import (
    EnvironmentCapabilities,
    EnvironmentResourceCapabilities,
)
from harbor.environments.definition import (
    COMPOSE_FILE_NAME,
    require_agent_environment_definition,
    should_use_prebuilt_docker_image,
)
from harbor.environments.docker.compose_env import ComposeInfraEnvVars, legacy_log_mount_env_vars
from harbor.environments.options import EnvironmentOptions
from harbor.models.task.config import NetworkMode, NetworkPolicy
from pydantic import Field, field_validator

from prism_client import AsyncSandbox, InvalidArgumentError, PrismError, SandboxOptions
from prism_client.aio.batches import delete_all
from prism_client.aio.composing.start import run_all, start_project
from prism_client.aio.connection import Connection, complete
from prism_client.aio.copy_paths import resolve_local
from prism_client.aio.copying import DOWNLOAD_LIMIT_BYTES
from prism_client.aio.options import history_option
from prism_client.compose.model import Build, CopiedFile, Project, Service
from prism_client.compose.reader import parse_project, to_project_name
from prism_client.compose.variables import read_limited
from prism_client.containers.host_config import GPU
from prism_client.integrations.harbor.commands import run_command
from prism_client.integrations.harbor.faults import Faults, raise_swallowed_cancellation
from prism_client.integrations.harbor.networks import MAIN, follows_policy, network_options
from prism_client.integrations.harbor.plugin import note_sandboxes
from prism_client.integrations.harbor.transfers import TRANSFER_PATTERN, check_unpacked_size
from prism_client.integrations.leases import KEPT_S, LEASE_S, Leases
from prism_client.integrations.task_images import ensure_image, with_built_images
from prism_client.integrations.task_volumes import own_volumes, remove_volumes
from prism_client.spec_texts import parse_rules
from prism_contract.downloads import parse_downloads
from prism_contract.limits import DISK_BYTES_DEFAULT
from prism_contract.model_urls import parse_model_url
from prism_contract.threads import run_in_thread

#: Harbor's sizes of memory and storage are in this unit.
_MIB: Final = 1 << 20
#: Number of chunks of a build's output that are kept for an error message.
_OUTPUT_TAIL_CHUNKS: Final = 200
#: In a full cluster, a trial waits for capacity until Harbor's own limit for the start has passed.
_START_TIMEOUT_S: Final = 24 * 3600.0
#: Docker's exit status of a command that it cannot start.
_CANNOT_START: Final = 126
#: Harbor's oracle runs this script. It asks no model, so a second run loses nothing.
_SOLUTION: Final = "/solution/solve.sh"

_leases: Final = Leases()
#: Whether Harbor is setting up or running an agent in this task.
_is_agents_turn: Final = ContextVar("is_agents_turn", default=False)


class PrismOptions(EnvironmentOptions):
    """Options of `PrismEnvironment`, for example `--ek runtime=gvisor`."""

    runtime: str = Field(default="", description="The runtime: namespaces, gvisor or vm.")
    node_selector: dict[str, str] = Field(
        default_factory=dict, description="Labels that the sandbox's node must have."
    )
    priority: int = Field(
        default=0,
        description="Sandboxes with a higher priority are placed first, and stopped last if a node "
        "runs out of memory.",
    )
    downloads: str = Field(
        default="",
        description="Where the responses to HTTP requests of trials and builds come from: direct, "
        "cache, record:NAME or replay:NAME. Default: as the project says.",
    )
    history: float | str | None = Field(
        default=None,
        description="Record the steps of each trial, and keep them for this time, such as 7d; 0 "
        "records nothing. Default: PRISM_HISTORY, or as the project says.",
    )
    model: str = Field(
        default="",
        description="The URL of the model that an agent in the sandbox calls. `main` can reach it, "
        "each request becomes a step, and Codex and Claude Code go on after a lost node.",
    )
    allow: list[str] = Field(
        default_factory=list,
        description="Names and addresses that trials can reach besides those of their task, such "
        "as pypi.org:443,10.0.0.7:5432.",
    )
    build_cpu: float = Field(default=4, description="Limit of CPU time for builds, in cores.")
    build_memory: int | str = Field(default="8Gi", description="Limit of memory for builds.")
    copy_limit: int = Field(
        default=DOWNLOAD_LIMIT_BYTES,
        description="Limit in bytes for each copy of logs or artifacts to this machine.",
    )

    @field_validator("downloads")
    @classmethod
    def _check_downloads(cls, text: str) -> str:
        try:
            parse_downloads(text)
        except PrismError as error:
            raise ValueError(error.message.removeprefix("downloads: ")) from None
        return text

    @field_validator("model")
    @classmethod
    def _check_model(cls, url: str) -> str:
        try:
            parse_model_url(url)
        except PrismError as error:
            raise ValueError(error.message.removeprefix("model: ")) from None
        return url

    @field_validator("allow", mode="before")
    @classmethod
    def _split_allow(cls, rules: object) -> object:
        # A comma also separates the ports of one rule.
        return re.split(r",(?![\d-]+(?:[,/]|$))", rules) if isinstance(rules, str) else rules

    @field_validator("allow")
    @classmethod
    def _check_allow(cls, rules: list[str]) -> list[str]:
        try:
            parse_rules(rules)
        except PrismError as error:
            raise ValueError(error.message) from None
        return rules

    @field_validator("history")
    @classmethod
    def _check_history(cls, retention: float | str | None) -> float | str | None:
        try:
            history_option(retention)
        except PrismError as error:
            raise ValueError(error.message.removeprefix("history: ")) from None
        return retention


def _to_label(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]", "-", text)[:63].strip("._-")


def _read_modes(root: Path) -> list[tuple[str, int, str]]:
    """Return the types, permissions and links of files, which Harbor's hash leaves out."""
    return sorted(
        (
            str(path.relative_to(root)),
            path.lstat().st_mode,
            os.readlink(path) if path.is_symlink() else "",
        )
        for path in root.rglob("*")
    )


class PrismEnvironment(BaseEnvironment):
    """The services of a task as sandboxes. A task without a compose file has only `main`."""

    options_model = PrismOptions
    options: PrismOptions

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

    @staticmethod
    def type() -> str:
        """Return the name in Harbor's messages."""
        return "prism"

    @property
    def capabilities(self) -> EnvironmentCapabilities:
        """The features that a task can ask for. If no node has a feature, the start fails."""
        return EnvironmentCapabilities(
            docker_compose=True,
            gpus=True,
            disable_internet=True,
            dynamic_network_policy=True,
            network_allowlist=True,
            network_allowlist_hostnames=True,
            network_allowlist_wildcard_hostnames=True,
            network_allowlist_ipv4_addresses=True,
            network_allowlist_ipv6_addresses=True,
            network_allowlist_ipv4_cidrs=True,
            network_allowlist_ipv6_cidrs=True,
        )

    @classmethod
    def resource_capabilities(cls) -> EnvironmentResourceCapabilities:
        """Return how CPU and memory can be limited."""
        return EnvironmentResourceCapabilities(
            cpu_limit=True, memory_limit=True, fractional_cpus=True
        )

    def _validate_definition(self) -> None:
        require_agent_environment_definition(
            self.environment_dir,
            docker_image=self.task_env_config.docker_image,
            extra_docker_compose_paths=self.extra_docker_compose_paths,
        )

    @property
    def _compose_files(self) -> list[Path]:
        task_file = self.environment_dir / COMPOSE_FILE_NAME
        return [*([task_file] if task_file.exists() else []), *self.extra_docker_compose_paths]

    @property
    def _uses_compose(self) -> bool:
        return bool(self._compose_files)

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
            await self._start_services(Project(name, tuple(self._services.values())))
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

    def _read_project(self, force_build: bool) -> Project:
        """Merge the task's compose files with Harbor's base and override files."""
        image = self.task_env_config.docker_image
        is_prebuilt = should_use_prebuilt_docker_image(
            self.environment_dir, docker_image=image, force_build=force_build
        )
        # The command replaces CMD. The image's ENTRYPOINT still runs, and gets it as arguments.
        base: dict[str, Any] = {"command": ["sh", "-c", "sleep infinity"]}
        base |= {"image": "${PREBUILT_IMAGE_NAME}"} if is_prebuilt else {"build": {"context": "."}}
        override = {
            "environment": self._startup_env(),
            "volumes": [each for each in self._host_mounts if each["type"] != "bind"],
        }
        first, last = (
            json.dumps({"services": {MAIN: each}}, ensure_ascii=False) for each in (base, override)
        )
        memory_mib = self._effective_memory_mb
        harbor_variables = ComposeInfraEnvVars(
            main_image_name=f"hb__{self.environment_id}",
            context_dir=str(self.environment_dir.resolve()),
            prebuilt_image_name=image if is_prebuilt else None,
            cpus=self._effective_cpus,
            memory=f"{memory_mib}M" if memory_mib else None,
        )
        variables = {
            **os.environ,
            **self._startup_env(),
            **harbor_variables.to_env_dict(),
            **legacy_log_mount_env_vars(self._mounts, host_value="source"),
        }
        texts = [first, *map(read_limited, self._compose_files), last]
        name = to_project_name(self.environment_name)
        project = parse_project(texts, self.environment_dir, variables, name=name)
        services = [
            replace(each, build=None) if is_prebuilt and each.name == MAIN else each
            for each in project.services
        ]
        return replace(project, services=tuple(services))

    async def _build_images(self, project: Project, force_build: bool) -> Project:
        """Return a project in which all images exist. They are built at the same time."""
        images: dict[str, str] = {}
        root = await run_in_thread(self.environment_dir.resolve)

        async def build(service: str, definition: Build) -> None:
            images[service] = await self._build(definition, root, force_build)

        try:
            await run_all(build(each.name, each.build) for each in project.services if each.build)
        except PrismError as error:
            raise SandboxBuildFailedError(error.message) from error
        return with_built_images(project, images)

    async def _build(self, build: Build, root: Path, force_build: bool) -> str:
        """Return the image of a build. All trials with the same files share it."""
        dockerfile = build.dockerfile or build.directory
        paths = [
            str(each).removeprefix(f"{root}").lstrip("/") for each in (build.directory, dockerfile)
        ]
        modes = await run_in_thread(_read_modes, root)
        # An image from an earlier build downloads nothing, so a new recording would lack its files.
        recording = parse_downloads(self.options.downloads).recording
        inputs = [
            self.environment_id,
            modes,
            recording,
            paths,
            build.target,
            sorted(build.args.items()),
        ]
        image = (
            f"localhost/harbor/task:{hashlib.sha256(json.dumps(inputs).encode()).hexdigest()[:32]}"
        )
        output: deque[str] = deque(maxlen=_OUTPUT_TAIL_CHUNKS)
        options = self._common_options()
        options["cpu"] = self.options.build_cpu
        options["memory"] = self.options.build_memory
        options["disk"] = max(DISK_BYTES_DEFAULT, (self._effective_storage_mb or 0) * _MIB)
        options["start_timeout"] = _START_TIMEOUT_S
        try:
            is_new = await ensure_image(
                image,
                build.directory,
                {
                    "dockerfile": build.dockerfile or "",
                    "target": build.target,
                    "args": build.args,
                    "on_output": output.append,
                },
                options,
                use_earlier=not force_build,
            )
        except PrismError as error:
            error.message += "\n" + "".join(output)[-4000:]
            raise
        if is_new:
            self.logger.info("Built the image of %s from %s", self.environment_name, paths[1])
        return image

    def _common_options(self) -> SandboxOptions:
        """Return the options of the sandboxes of services and of builds."""
        options: SandboxOptions = {
            "runtime": self.options.runtime,
            "node_selector": self.options.node_selector,
            "priority": self.options.priority,
            "downloads": self.options.downloads,
            "wait_for_quota": True,
            # Without its processes, the sandbox is of no use.
            "on_preemption": "delete",
        }
        return options

    def _complete(self, service: Service) -> Service:
        """Add the task's and the job's settings to a service. The compose file takes precedence."""
        options: dict[str, Any] = dict(self._common_options())
        if service.name == MAIN:
            options |= self._main_options()
            service = replace(service, files=(*service.files, *self._bound_files()))
        options |= service.options
        # A task cannot override the job's runtime or its download recording.
        options |= {
            key: chosen
            for key in ("runtime", "downloads")
            if (chosen := getattr(self.options, key))
        }
        if self.options.history is not None:
            options["history"] = self.options.history
        if service.name == MAIN:
            # A task's own model would be a way around its network policy.
            options["model"] = self.options.model
        if service.name in self._policy_services:
            options |= self._network_options(service.name, self.network_policy)
            service = replace(service, may_get_rules=self._has_network)
        elif service.name == MAIN:
            options |= {"allow": [], "allow_dns": []}
        if not (service.may_get_rules or options.get("allow") or options.get("allow_dns")):
            # Without network rules, a replay would serve the responses of all hosts.
            options["downloads"] = "direct"
        return replace(service, options=options)

    def _network_options(self, service: str, policy: NetworkPolicy) -> SandboxOptions:
        model = self.options.model if service == MAIN else ""
        return network_options(policy, model, self.options.allow)

    def _main_options(self) -> SandboxOptions:
        options: SandboxOptions = {}
        if (cpus := self._effective_cpus) is not None:
            options["cpu"] = cpus
        if (memory_mib := self._effective_memory_mb) is not None:
            options["memory"] = memory_mib * _MIB
        if (storage_mib := self._effective_storage_mb) is not None:
            options["disk"] = storage_mib * _MIB
        if self._effective_gpus:
            options["devices"] = {GPU: self._effective_gpus}
            if self.task_env_config.gpu_types and not self.options.node_selector:
                text = "gpu_types: choose nodes that have such a GPU with --ek node_selector"
                raise InvalidArgumentError(text, field="gpu_types")
        return options

    def _bound_files(self) -> list[CopiedFile]:
        """Return the job's bind mounts. Unlike a task's mounts, they can have any source path."""
        binds = [each for each in self._host_mounts if each["type"] == "bind"]
        for each in binds:
            self.logger.warning("%s is copied, and changes stay in the sandbox", each["source"])
        return [CopiedFile(Path(each["source"]), each["target"]) for each in binds]

    @property
    def _has_network(self) -> bool:
        """Whether any phase reaches other machines."""
        policies = [self.network_policy, *self._phase_network_policies]
        is_open = any(each.network_mode != NetworkMode.NO_NETWORK for each in policies)
        return is_open or bool(self.options.allow)

    async def _start_services(self, project: Project) -> None:
        def register(sandbox_id: str) -> None:
            self._created.append(sandbox_id)
            _leases.add(sandbox_id)

        trial = self.trial_paths.trial_dir
        labels = {"harbor-trial": _to_label(trial.name), "harbor-job": _to_label(trial.parent.name)}
        self._sandboxes = await start_project(
            Connection.shared(),
            project,
            {"labels": labels, "ttl": LEASE_S, "start_timeout": _START_TIMEOUT_S},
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
