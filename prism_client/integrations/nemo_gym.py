"""A provider of sandboxes for NeMo Gym. Its configuration is `sandbox_provider: {prism: {}}`.

The agents of NeMo Gym show each error of a tool to the model, and its servers ignore an `Exception`
from the end of a sandbox. So a fault of the cluster is raised there once more, as a
`BaseException`: the request for the reward fails, and the rollout has no score (docs/adr/0235).
"""

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

from nemo_gym.sandbox.providers.base import (
    SandboxExecResult,
    SandboxHandle,
    SandboxSpec,
    SandboxStatus,
)

from prism_client import AsyncSandbox, ClusterFaultError, ExecTimeoutError, InvalidArgumentError
from prism_client.aio.operations import commands
from prism_client.aio.operations.lifecycle import delete_quietly
from prism_client.aio.sandbox import reference_of
from prism_client.integrations.faults import FaultLatch
from prism_client.shells import bash_or_sh
from prism_contract.threads import run_in_thread

#: Exit status of a command that timed out. The program `timeout` uses the same status.
_TIMEOUT_STATUS: Final = 124
_STATUSES: Final = {
    "READY": SandboxStatus.RUNNING,
    "PAUSED": SandboxStatus.PAUSED,
    "STOPPED": SandboxStatus.STOPPED,
    "FAILED": SandboxStatus.ERROR,
    "LOST": SandboxStatus.ERROR,
}


class SpoiledRollout(BaseException):
    """A fault of the cluster has hit a rollout, which must not be scored."""


@dataclass
class _Rollout:
    faults: FaultLatch = field(default_factory=FaultLatch)
    #: None if a fault has prevented its creation.
    created: AsyncSandbox | None = None

    @property
    def sandbox(self) -> AsyncSandbox:
        self.faults.check()
        return cast("AsyncSandbox", self.created)


class PrismProvider:
    """Creates the sandboxes of NeMo Gym. The arguments are options of `Sandbox.create`."""

    name = "prism"

    def __init__(self, **options: Any) -> None:
        self._options = options

    async def create(self, spec: SandboxSpec) -> SandboxHandle:
        """Create a sandbox. Later calls report a fault, because only a handle is ever closed."""
        layers = (self._options, _options_of(spec), spec.provider_options)
        options = {name: value for layer in layers for name, value in layer.items()}
        for name in options.keys() & {"env", "labels"}:
            options[name] = {key: it for layer in layers for key, it in layer.get(name, {}).items()}
        rollout = _Rollout()
        try:
            with suppress(ClusterFaultError), rollout.faults.guard():
                rollout.created = await AsyncSandbox.create(spec.image or "host", **options)
                if spec.workdir:
                    await rollout.sandbox.files.make_directory(spec.workdir)
        except BaseException:
            await _delete(rollout)
            raise
        sandbox_id = rollout.created.id if rollout.created else ""
        return SandboxHandle(sandbox_id=sandbox_id, provider_name=self.name, raw=rollout)

    async def exec(
        self,
        handle: SandboxHandle,
        command: str,
        *,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        timeout_s: float | None = None,
        user: str | int | None = None,
    ) -> SandboxExecResult:
        """Run a command with bash, or with sh if the image has no bash."""
        rollout: _Rollout = handle.raw
        try:
            with rollout.faults.guard():
                result = await commands.run(
                    reference_of(rollout.sandbox),
                    bash_or_sh("-c", command),
                    cwd=cwd or "",
                    env=env,
                    user="" if user is None else str(user),
                    timeout=timeout_s or None,
                    listed_argv=["sh", "-c", command],
                )
        except ExecTimeoutError as error:
            note = f"The command was killed, because it took longer than {timeout_s:g} seconds."
            stderr = f"{error.result.stderr}\n{note}".lstrip()
            return SandboxExecResult(error.result.stdout, stderr, _TIMEOUT_STATUS, "timeout")
        return SandboxExecResult(result.stdout, result.stderr, result.exit_code)

    async def upload_file(self, handle: SandboxHandle, source_path: Path, target_path: str) -> None:
        """Write a file. Later calls report a fault, because this can be a part of the start."""
        rollout: _Rollout = handle.raw
        data = await run_in_thread(source_path.read_bytes)
        with suppress(ClusterFaultError), rollout.faults.guard():
            await rollout.sandbox.files.write(target_path, data)

    async def download_file(
        self, handle: SandboxHandle, source_path: str, target_path: Path
    ) -> None:
        """Copy a file of the sandbox to this machine."""
        rollout: _Rollout = handle.raw
        with rollout.faults.guard():
            data = await rollout.sandbox.files.read_bytes(source_path)
        await run_in_thread(lambda: target_path.parent.mkdir(parents=True, exist_ok=True))
        await run_in_thread(lambda: target_path.write_bytes(data))

    async def status(self, handle: SandboxHandle) -> SandboxStatus:
        """Return the state of the sandbox."""
        rollout: _Rollout = handle.raw
        with suppress(ClusterFaultError), rollout.faults.guard():
            return _STATUSES.get((await rollout.sandbox.info()).state, SandboxStatus.UNKNOWN)
        return SandboxStatus.ERROR

    async def close(self, handle: SandboxHandle) -> None:
        """Delete the sandbox.

        Raises:
            SpoiledRollout: A call has met a fault of the cluster.
        """
        rollout: _Rollout = handle.raw
        await _delete(rollout)
        try:
            rollout.faults.check()
        except ClusterFaultError as error:
            raise SpoiledRollout(error.message) from error

    async def aclose(self) -> None:
        """Do nothing: all providers share the SDK's connection."""


async def _delete(rollout: _Rollout) -> None:
    if rollout.created is not None:
        await delete_quietly(rollout.created._connection, rollout.created.id)


def _options_of(spec: SandboxSpec) -> dict[str, Any]:
    resources = spec.resources
    refused = {"entrypoint": spec.entrypoint, "gpu": resources.gpu, "gpu_type": resources.gpu_type}
    if name := next((name for name, value in refused.items() if value), None):
        text = f"{name}: give Prism's option start_command or devices in provider_options instead"
        raise InvalidArgumentError(text, field=name)
    options = {
        "ttl": spec.ttl_s,
        "start_timeout": spec.ready_timeout_s,
        "env": spec.env,
        "labels": spec.metadata,
        "cpu": resources.cpu,
        "memory": resources.memory_mib and f"{resources.memory_mib}Mi",
        "disk": resources.disk_gib and f"{resources.disk_gib}Gi",
    }
    return {name: value for name, value in options.items() if value}
