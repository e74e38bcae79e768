"""The sandbox environment `prism` of Inspect."""

import asyncio
import getpass
import logging
import os
import posixpath
import re
import shlex
import socket
import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, Literal, overload

import anyio
from inspect_ai._util.error import PrerequisiteError
from inspect_ai.util import (
    ExecResult,
    OutputLimitExceededError,
    SandboxConnection,
    SandboxEnvironment,
    SandboxEnvironmentLimits,
    SandboxTimeoutError,
    SandboxUnavailableError,
    SandboxUserUnsupportedError,
    sandboxenv,
)

from prism_client import (
    AsyncPrism,
    AsyncSandbox,
    ClusterFaultError,
    ExecTimeoutError,
    InvalidArgumentError,
    PrismError,
    Result,
    SandboxOptions,
)
from prism_client.aio.cleanup import complete
from prism_client.aio.composing.start import start_project
from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.compose.model import Service
from prism_client.integrations.faults import FaultLatch
from prism_client.integrations.inspect_ai import files
from prism_client.integrations.inspect_ai.compose import (
    build_images,
    default_service,
    read_services,
    uses_metadata,
)
from prism_client.integrations.inspect_ai.hooks import note_sandbox
from prism_client.integrations.leases import KEPT_S, LEASE_S, Leases
from prism_client.integrations.results import with_usage
from prism_client.integrations.task_volumes import own_volumes, remove_volumes
from prism_contract.reasons import has_trait

#: In a full cluster, a sample waits up to this long for another sample to end.
_START_TIMEOUT_S: Final = 600.0
#: Label with the user and the machine that run the evaluation.
_OWNER: Final = "inspect-owner"
#: Time limit of a command that reads or writes a file in the sandbox.
_FILE_TIMEOUT_S: Final = 600
#: Names of the volumes of samples.
_VOLUME: Final = re.compile(r"inspect-[0-9a-f]{12}-[0-9]+")

_log = logging.getLogger(__name__)
_leases = Leases()


@sandboxenv(name="prism")
class PrismSandboxEnvironment(SandboxEnvironment):
    """A sandbox of a sample. Each service of a compose file gets one."""

    def __init__(
        self,
        sandbox: AsyncSandbox,
        service: Service,
        working_dir: str,
        faults: FaultLatch,
        volumes: Sequence[str] = (),
    ) -> None:
        super().__init__()
        #: Names of the volumes of the sample, which are removed with its last sandbox.
        self._volumes = volumes
        #: Shared by all sandboxes of the sample.
        self._faults = faults
        self._sandbox = sandbox
        self._user = service.user
        self._working_dir = working_dir

    # ── Life of the sandboxes ────────────────────────────────────────────────────────────────────

    @classmethod
    def config_files(cls) -> list[str]:
        """Return the names of configuration files that Inspect looks for beside a task."""
        composes = [
            f"{name}.{end}" for name in ("compose", "docker-compose") for end in ("yaml", "yml")
        ]
        return [*composes, "Dockerfile"]

    @classmethod
    def is_docker_compatible(cls) -> bool:
        """Return whether compose files are accepted."""
        return True

    @classmethod
    async def task_init(cls, task_name: str, config: Any) -> None:
        """Check the connection and the configuration before the first sample starts."""
        async with AsyncPrism() as prism:
            try:
                await prism.sandboxes(labels={_OWNER: _owner()})
            except PrismError as error:
                raise PrerequisiteError(f"prism: {error}") from error
        if uses_metadata(config):
            # Only the samples know the values of the variables.
            return
        read_services(config, {})

    @classmethod
    async def sample_init(
        cls, task_name: str, config: Any, metadata: dict[str, Any]
    ) -> dict[str, SandboxEnvironment]:
        """Create the sandboxes of a sample."""
        labels = {
            _OWNER: _owner(),
            "inspect-task": _to_label(task_name),
            "inspect-sample": _to_label(str(metadata.get("__sample_id__", ""))),
        }
        project = read_services(config, metadata)
        default = default_service(project)
        options: SandboxOptions = {
            "labels": labels,
            "ttl": LEASE_S,
            "start_timeout": _START_TIMEOUT_S,
        }
        created: list[str] = []
        faults = FaultLatch()

        def register(sandbox_id: str) -> None:
            created.append(sandbox_id)
            _leases.add(sandbox_id)

        environments: dict[str, SandboxEnvironment] = {}
        name = f"inspect-{uuid.uuid4().hex[:12]}"
        project, volumes = own_volumes(await build_images(project), name)
        try:
            sandboxes = await start_project(
                Connection.shared(),
                replace(project, name=name),
                options,
                on_create=register,
                waits_for_quiet=True,
            )
            for service in sorted(project.services, key=lambda each: each.name != default):
                environments[service.name] = cls(sandboxes[service.name], service, "/", faults)
            for service in project.services:
                sandbox = sandboxes[service.name]
                environments[service.name] = cls(
                    sandbox, service, await _find_working_dir(sandbox, service), faults, volumes
                )
        except BaseException:
            for sandbox_id in created:
                _leases.remove(sandbox_id)
            with anyio.CancelScope(shield=True):
                await cls.sample_cleanup(task_name, config, environments, True)
                await remove_volumes(volumes)
            raise
        note_sandbox(task_name, sandboxes[default], faults)
        return environments

    @classmethod
    async def sample_cleanup(
        cls,
        task_name: str,
        config: Any,
        environments: dict[str, SandboxEnvironment],
        interrupted: bool,
    ) -> None:
        """Delete the sandboxes of a sample, also if somebody presses Ctrl-C again meanwhile.

        Raises:
            ClusterFaultError: The sample has had a fault. A tool or a scorer may have ignored it.
        """
        own = [each for each in environments.values() if isinstance(each, cls)]

        async def release() -> None:
            await asyncio.gather(*(each._delete() for each in own))
            await remove_volumes({name for each in own for name in each._volumes})

        try:
            if own and not interrupted:
                # The model reaches other services over the network, so no call notices their loss.
                await asyncio.gather(
                    *(it._faults.probe(reference_of(it._sandbox)) for it in own[1:])
                )
                own[0]._faults.check()
        finally:
            await complete(release)

    async def _delete(self) -> None:
        try:
            await self._sandbox.delete()
        except PrismError as error:
            _log.warning(
                "Prism: %s was not deleted (%s); the cluster will do it within %d minutes",
                self._sandbox.name,
                error,
                LEASE_S // 60,
            )
        _leases.remove(self._sandbox.id)

    @classmethod
    async def task_cleanup(cls, task_name: str, config: Any, cleanup: bool) -> None:
        """Report the sandboxes that --no-sandbox-cleanup keeps."""
        if cleanup:
            # Each sample has already deleted its sandboxes.
            return
        async with AsyncPrism() as prism:
            for sandbox in _leases.clear():
                try:
                    retained = await prism.connect(sandbox)
                    await retained.update(ttl=KEPT_S)
                except PrismError:
                    continue  # it does not exist any more
                print(
                    f"Prism: {retained.name} stays for a day: prismctl exec -it {retained.name} "
                    f"-- sh; to delete it: inspect sandbox cleanup prism {retained.name}"
                )

    @classmethod
    async def cli_cleanup(cls, id: str | None) -> None:
        """Delete one sandbox, or all sandboxes left by this user's evaluations on this machine.

        The volumes of their samples are deleted too.
        """
        async with AsyncPrism() as prism:
            sandboxes = await prism.sandboxes(labels=None if id else {_OWNER: _owner()})
            chosen = [each for each in sandboxes if id in (None, each.id, each.name)]
            if not chosen:
                print(f"Prism: there is no sandbox {id}" if id else "Prism: no sandbox is left")
            names = {each.name for each in chosen}
            volumes = [
                each.name
                for each in await prism.volumes.list()
                if _VOLUME.fullmatch(each.name) and names.intersection(each.sandboxes)
            ]
            for each in chosen:
                if each.state not in ("DELETING", "DELETED"):
                    await prism.delete_many([each])
                    print(f"Prism: deleted {each.name}")
        await remove_volumes(volumes)

    # ── Commands and files ───────────────────────────────────────────────────────────────────────

    async def exec(
        self,
        cmd: list[str],
        input: str | bytes | None = None,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        user: str | None = None,
        timeout: int | None = None,
        timeout_retry: bool = True,
        concurrency: bool = True,
    ) -> ExecResult[str]:
        """Run a command. If it writes more than the limit, the beginning of the output is missing.

        The command is never run twice: `timeout_retry` and `concurrency` have no effect.
        """
        result = await self._run(cmd, input=input, cwd=cwd, env=env, user=user, timeout=timeout)
        if result.reason == "NOT_EXECUTABLE":
            raise PermissionError(result.stderr.strip())
        converted = ExecResult(
            success=result.exit_code == 0,
            returncode=result.exit_code,
            stdout=result.stdout,
            stderr=result.stderr,
        )
        return with_usage(converted, result)

    async def _run(
        self,
        command: list[str],
        *,
        input: str | bytes | None = None,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        user: str | None = None,
        timeout: int | None = None,
        output_limit: int | None = None,
        listed_argv: Sequence[str] = (),
        helper: bool = False,
    ) -> Result:
        """Run a command, and translate the errors for Inspect."""
        if any("\0" in each for each in command):
            # As `subprocess` does. Inspect shows this error to the model, and the sample goes on.
            raise ValueError("embedded null byte")
        try:
            with self._faults.guard():
                return await commands.run(
                    reference_of(self._sandbox),
                    command,
                    input=input,
                    cwd=self._absolute(cwd or ""),
                    env=env,
                    user=user or self._user,
                    timeout=timeout,
                    output_limit=output_limit or SandboxEnvironmentLimits.MAX_EXEC_OUTPUT_SIZE,
                    listed_argv=listed_argv,
                    helper=helper,
                )
        except ExecTimeoutError as error:
            output = error.result.stdout + error.result.stderr
            raise SandboxTimeoutError(str(error), output or None, reason="command") from error
        except InvalidArgumentError as error:
            if error.field != "start.user":
                raise
            raise SandboxUserUnsupportedError(error.message) from error
        except ClusterFaultError:
            raise  # Inspect ends the sample for an exception that it does not know
        except PrismError as error:
            if not has_trait(error.reason, "not_running") and error.origin != "sandbox":
                raise
            raise SandboxUnavailableError(error.message) from error

    async def write_file(
        self, file: str, contents: str | bytes, *, user: str | None = None
    ) -> None:
        """Write a file with the permissions of the user."""
        path = self._absolute(file)
        await self._run_file_command(
            files.write_command(path), file, user, input=contents, listed_argv=["write", path]
        )

    @overload
    async def read_file(
        self, file: str, text: Literal[True] = True, *, user: str | None = None
    ) -> str: ...

    @overload
    async def read_file(
        self, file: str, text: Literal[False], *, user: str | None = None
    ) -> bytes: ...

    async def read_file(
        self, file: str, text: bool = True, *, user: str | None = None
    ) -> str | bytes:
        """Read a file with the permissions of the user."""
        limit = SandboxEnvironmentLimits.MAX_READ_FILE_SIZE
        command = files.read_command(self._absolute(file), limit + 1)
        result = await self._run_file_command(
            command, file, user, output_limit=limit + 1, helper=True
        )
        if len(result.stdout_bytes) > limit:
            raise OutputLimitExceededError(SandboxEnvironmentLimits.MAX_READ_FILE_SIZE_STR, None)
        return result.stdout_bytes.decode() if text else result.stdout_bytes

    async def _run_file_command(
        self, command: list[str], file: str, user: str | None, **options: Any
    ) -> Result:
        if user == "":
            raise SandboxUserUnsupportedError("the user must not be empty")
        result = await self._run(
            command, cwd="/", env=files.ENVIRONMENT, user=user, timeout=_FILE_TIMEOUT_S, **options
        )
        if result.exit_code:
            raise files.to_error(result.stderr, file)
        return result

    def _absolute(self, path: str) -> str:
        return posixpath.join(self._working_dir, path)

    # ── For people ───────────────────────────────────────────────────────────────────────────────

    async def connection(self, *, user: str | None = None) -> SandboxConnection:
        """Return the command that opens a shell in the sandbox."""
        api = os.environ.get("PRISM_API")
        options = [f"--api={api}"] if api else []
        if chosen := user or self._user:
            options.append(f"--user={chosen}")
        command = ["prismctl", "sandbox", "exec", "-it", *options, f"--cwd={self._working_dir}"]
        return SandboxConnection(
            type="prism",
            command=shlex.join([*command, self._sandbox.name, "--", "bash", "-l"]),
            container=self._sandbox.name,
        )

    def default_polling_interval(self) -> float:
        """Return the seconds between two polls for the output of a background command."""
        return 0.5


async def _find_working_dir(sandbox: AsyncSandbox, service: Service) -> str:
    """Return the working directory of a new sandbox."""
    if service.working_dir:
        return service.working_dir
    result = await commands.run(reference_of(sandbox), ["/bin/sh", "-c", "pwd"], helper=True)
    # The image of a server may have no shell.
    return "/" if result.exit_code else result.stdout.rstrip("\n")


def _owner() -> str:
    """Return a label value for the user and the machine of this process."""
    return _to_label(f"{getpass.getuser()}.{socket.gethostname()}")


def _to_label(text: str) -> str:
    """Convert a string to a label value, which allows only a small set of characters."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", text)[:63].strip("._-")
