"""Turns the definition of a task and the options of its job into services with images."""

import hashlib
import json
import os
from collections import deque
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from harbor.environments.base import BaseEnvironment, SandboxBuildFailedError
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
from harbor.models.task.config import NetworkMode, NetworkPolicy

from prism_client import InvalidArgumentError, PrismError, SandboxOptions
from prism_client.aio.composing.start import run_all
from prism_client.compose.model import Build, CopiedFile, Project, Service
from prism_client.compose.reader import parse_project, to_project_name
from prism_client.containers.host_config import GPU
from prism_client.integrations.harbor.networks import MAIN, follows_policy, network_options
from prism_client.integrations.harbor.options import PrismOptions
from prism_client.integrations.task_images import ensure_image, with_built_images
from prism_contract.downloads import parse_downloads
from prism_contract.limits import DISK_BYTES_DEFAULT
from prism_contract.threads import run_in_thread

#: Harbor's sizes of memory and storage are in this unit.
_MIB: Final = 1 << 20
#: Number of chunks of a build's output that are kept for an error message.
_OUTPUT_TAIL_CHUNKS: Final = 200
#: In a full cluster, a trial waits for capacity until Harbor's own limit for the start has passed.
START_TIMEOUT_S: Final = 24 * 3600.0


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


class TaskDefinition(BaseEnvironment):
    """The part of `PrismEnvironment` that decides what to run. It has no sandboxes."""

    options_model = PrismOptions
    options: PrismOptions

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
        files: list[str | Path] = [first, *map(Path, self._compose_files), last]
        name = to_project_name(self.environment_name)
        project = parse_project(files, self.environment_dir, variables, name=name)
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
        options["start_timeout"] = START_TIMEOUT_S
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
        return {
            "runtime": self.options.runtime,
            "node_selector": self.options.node_selector,
            "priority": self.options.priority,
            "downloads": self.options.downloads,
            "wait_for_quota": True,
            # Without its processes, the sandbox is of no use.
            "on_preemption": "delete",
        }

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
        if follows_policy(service):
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
