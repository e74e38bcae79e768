"""A deployment for SWE-ReX: its server runs in a Prism sandbox.

import asyncio
from prism_client.integrations.swe_rex import PrismDeployment
from swerex.runtime.abstract import BashAction, CreateBashSessionRequest

async def main():
    deployment = PrismDeployment(image="my-image-with-swe-rex")
    await deployment.start()
    await deployment.runtime.create_session(CreateBashSessionRequest())
    print(await deployment.runtime.run_in_session(BashAction(command="uname -a")))
    await deployment.stop()

asyncio.run(main())
"""

import asyncio
import atexit
import logging
import shlex
import shutil
import sys
import tempfile
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, Literal

import aiohttp
from pydantic import BaseModel, ConfigDict, Field
from swerex import PACKAGE_NAME, REMOTE_EXECUTABLE_NAME
from swerex.deployment.abstract import AbstractDeployment
from swerex.deployment.hooks.abstract import CombinedDeploymentHook, DeploymentHook
from swerex.exceptions import DeploymentNotStartedError, SwerexException
from swerex.runtime.abstract import (
    IsAliveResponse,
    UploadRequest,
    UploadResponse,
    _ExceptionTransfer,
)
from swerex.runtime.remote import RemoteRuntime
from swerex.utils.log import get_logger
from swerex.utils.wait import _wait_until_alive

from prism_client import Exec, PrismError, Sandbox
from prism_client.aio.copying import READ_LIMIT_BYTES
from prism_client.aio.exec import OUTPUT_LIMIT_BYTES
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.integrations.durations import Seconds
from prism_client.integrations.entrypoints import read_entrypoint
from prism_client.integrations.faults import FaultLatch
from prism_client.sync.event_loop import run, run_from_loop
from prism_contract.threads import run_in_thread

#: The server of SWE-ReX listens on this port inside the sandbox.
_PORT: Final = 8000
_FOLDER: Final = "/opt/swe-rex"
#: Uses the image's server, or else installs one, which needs a network.
_INSTALLED_SERVER: Final = (
    f"command -v {REMOTE_EXECUTABLE_NAME} > /dev/null && exec {REMOTE_EXECUTABLE_NAME} {{0}}; "
    f"python3 -m venv {_FOLDER} && {_FOLDER}/bin/pip install -q {PACKAGE_NAME} && "
    f"exec {_FOLDER}/bin/{REMOTE_EXECUTABLE_NAME} {{0}}"
)
#: The directory is not put in PYTHONPATH, because the agent's programs would inherit that.
_COPIED_SERVER: Final = (
    "exec python3 -c 'import sys; sys.path.insert(0, sys.argv.pop(1)); "
    f"import swerex.server; swerex.server.main()' {_FOLDER} {{0}}"
)
#: The modules whose exceptions the server can raise in this process.
_EXCEPTION_MODULES: Final = ("builtins", "swerex.exceptions")


class PrismDeploymentConfig(BaseModel):
    """Settings of `PrismDeployment`. Times are seconds, or text such as "30m"."""

    model_config = ConfigDict(extra="forbid")

    image: str = "python:3.11"
    """Image of the sandbox."""
    server_directory: str = ""
    """Directory on this machine that `pip install --target DIRECTORY swe-rex` has written, for the
    Python version of the image. It is copied into the sandbox, which then needs neither SWE-ReX nor
    a network."""
    startup_timeout: Seconds = 180.0
    """Time until the server must answer. The time to pull the image does not count."""
    runtime_timeout: Seconds = 10.0
    """Time until the server must answer to `is_alive`."""
    deployment_timeout: Seconds = 3600.0
    """Time after which the cluster deletes the sandbox, whatever happens."""
    response_limit: int = READ_LIMIT_BYTES
    """Limit in bytes for each response of the server, such as a file or the output of a command."""
    sandbox: dict[str, Any] = Field(default_factory=dict)
    """More options of `prism_client.Sandbox.create`, such as {"memory": "4Gi", "cpu": 2}."""
    type: Literal["prism"] = "prism"

    def get_deployment(self) -> "PrismDeployment":
        """Return a deployment with these settings."""
        return PrismDeployment.from_config(self)


class _Runtime(RemoteRuntime):
    """A client that does not trust the server, because the model can replace that program.

    Raises `ClusterFaultError` if the cluster, and not the model, has ended the server.
    """

    def __init__(self, sandbox: Sandbox, limit_bytes: int, **options: Any) -> None:
        super().__init__(**options)
        self._sandbox = sandbox
        self._limit_bytes = limit_bytes
        self._faults = FaultLatch()

    async def is_alive(self, *, timeout: float | None = None) -> IsAliveResponse:
        """Return whether the server answers. The inherited method reads a response of any size."""
        url = f"{self._api_url}/is_alive"
        limit = aiohttp.ClientTimeout(total=self._get_timeout(timeout))
        try:
            return IsAliveResponse(**await self._send("GET", url, timeout=limit))
        except Exception as error:  # noqa: BLE001 - the server chooses the class
            return IsAliveResponse(is_alive=False, message=f"{url}: {error!r}")

    async def upload(self, request: UploadRequest) -> UploadResponse:
        """Copy a file or a directory into the sandbox. The inherited method follows redirects."""
        with ExitStack() as stack:
            form = await run_in_thread(_upload_form, request, stack)
            return UploadResponse(**await self._post("upload", data=form))

    async def _send(self, method: str, url: str, **options: Any) -> Any:
        """Return the JSON of a response. A redirect could lead into this machine's network."""
        headers = self._headers | {"X-Request-ID": str(uuid.uuid4())}
        async with aiohttp.request(
            method, url, headers=headers, allow_redirects=False, **options
        ) as response:
            if "Location" in response.headers:
                raise SwerexException("the server has answered with a redirect")
            await self._handle_response_errors(response)
            return await response.json()

    async def _handle_response_errors(self, response: aiohttp.ClientResponse) -> None:
        """Check the size of a response before its body is read, and then its status."""
        is_encoded = any(it in response.headers for it in ("Content-Encoding", "Transfer-Encoding"))
        if is_encoded or response.content_length is None:
            raise SwerexException("the response of the server has an unknown size")
        if response.content_length > self._limit_bytes:
            raise SwerexException(
                f"the response is larger than {self._limit_bytes} bytes; raise response_limit"
            )
        await super()._handle_response_errors(response)

    def _handle_transfer_exception(self, exc_transfer: _ExceptionTransfer) -> None:
        """Raise the server's exception. The inherited method calls any name, even `os.system`."""
        module, _, name = exc_transfer.class_path.rpartition(".")
        found = getattr(sys.modules[module], name, None) if module in _EXCEPTION_MODULES else None
        if not (isinstance(found, type) and issubclass(found, Exception)):
            exc_transfer.message = f"{exc_transfer.class_path}: {exc_transfer.message}"
            exc_transfer.class_path = "swerex.exceptions.SwerexException"
        super()._handle_transfer_exception(exc_transfer)

    async def _request(self, endpoint: str, payload: BaseModel | None, output_class: Any) -> Any:
        body = None if payload is None else payload.model_dump()
        return output_class(**await self._post(endpoint, json=body))

    async def _post(self, endpoint: str, **options: Any) -> Any:
        self._faults.check()
        try:
            return await self._send("POST", f"{self._api_url}/{endpoint}", **options)
        except (aiohttp.ClientError, asyncio.TimeoutError):
            # A broken connection has no reason, but the error of a command has one.
            await run_from_loop(self._faults.probe(reference_of(self._sandbox._async)))
            self._faults.check()
            raise


def _upload_form(request: UploadRequest, stack: ExitStack) -> aiohttp.FormData:
    """Return the body of an upload, whose file `stack` closes. A directory becomes a zip file."""
    path = Path(request.source_path).resolve()
    if is_directory := path.is_dir():
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        path = Path(shutil.make_archive(f"{folder}/upload", "zip", path))
    elif not path.is_file():
        raise ValueError(f"{path} is not a file or directory")
    form = aiohttp.FormData({"target_path": request.target_path, "unzip": str(is_directory)})
    form.add_field("file", stack.enter_context(path.open("rb")), filename=path.name)
    return form


class PrismDeployment(AbstractDeployment):
    """Runs the server of SWE-ReX in a sandbox, and connects to it through a forwarded port.

    Like other deployments, it can be used from several event loops, one after another.

    Args:
        logger: The logger. Default: SWE-ReX's logger.
        options: See `PrismDeploymentConfig`.
    """

    def __init__(self, *, logger: logging.Logger | None = None, **options: Any) -> None:
        self.logger = logger or get_logger("rex-deploy")
        self._config = PrismDeploymentConfig(**options)
        self._hooks = CombinedDeploymentHook()
        self._runtime: RemoteRuntime | None = None
        self._sandbox: Sandbox | None = None
        self._server_id = ""
        #: Closes the forwarded port, and deletes the sandbox.
        self._cleanup = ExitStack()

    @classmethod
    def from_config(cls, config: PrismDeploymentConfig) -> "PrismDeployment":
        """Return a deployment with these settings."""
        return cls(**config.model_dump())

    def add_hook(self, hook: DeploymentHook) -> None:
        """Call a hook for each step of the start."""
        self._hooks.add_hook(hook)

    @property
    def runtime(self) -> RemoteRuntime:
        """The connection to the server.

        Raises:
            DeploymentNotStartedError: `start` was not called.
        """
        if self._runtime is None:
            raise DeploymentNotStartedError
        return self._runtime

    @property
    def sandbox(self) -> Sandbox:
        """The sandbox.

        Raises:
            DeploymentNotStartedError: `start` was not called.
        """
        if self._sandbox is None:
            raise DeploymentNotStartedError
        return self._sandbox

    async def is_alive(self, *, timeout: float | None = None) -> IsAliveResponse:
        """Return whether the server answers.

        Raises:
            DeploymentNotStartedError: `start` was not called.
            RuntimeError: The server has ended.
        """
        response = await self.runtime.is_alive(timeout=timeout)
        if not response.is_alive:
            await run_in_thread(self._check_server)
        return response

    async def start(self) -> None:
        """Create the sandbox, and start the server in it.

        Raises:
            PrismError: The sandbox cannot be created.
            RuntimeError: The server has ended, for example because it is not installed.
            TimeoutError: The server does not answer.
        """
        if self._runtime is not None:
            self.logger.warning("The deployment is started already")
            return
        token = str(uuid.uuid4())
        try:
            address = await run_in_thread(self._start_server, token)
            self._runtime = _Runtime(
                self.sandbox,
                self._config.response_limit,
                host=f"http://{address}",
                timeout=self._config.runtime_timeout,
                auth_token=token,
                logger=self.logger,
            )
            await _wait_until_alive(
                self.is_alive,
                timeout=self._config.startup_timeout,
                function_timeout=self._config.runtime_timeout,
            )
        except BaseException:
            self._runtime = None
            with suppress(PrismError):  # it would hide the first error, or a cancellation
                await self.stop()
            raise

    async def stop(self) -> None:
        """Close the sessions, and delete the sandbox."""
        runtime = self._runtime
        self._runtime = None
        try:
            if runtime is not None:
                with suppress(Exception):  # the sandbox may be gone
                    await runtime.close()
        finally:
            self._sandbox = None
            await run_in_thread(self._cleanup.close)

    def _start_server(self, token: str) -> str:
        """Start the server in a new sandbox, and return the address on this machine."""
        config = self._config
        self._hooks.on_custom_step("Creating sandbox")
        options = {"ttl": config.deployment_timeout} | config.sandbox
        sandbox = self._sandbox = Sandbox.create(config.image, **options)
        atexit.register(sandbox.delete)
        self._cleanup.callback(atexit.unregister, sandbox.delete)
        self._cleanup.callback(sandbox.delete)
        self.logger.info("Created sandbox %s", sandbox.name)
        self._hooks.on_custom_step("Starting runtime")
        if config.server_directory:
            sandbox.files.make_directory(_FOLDER)
            sandbox.files.upload(f"{config.server_directory}/.", _FOLDER)
        command = _COPIED_SERVER if config.server_directory else _INSTALLED_SERVER
        arguments = shlex.join(["--port", str(_PORT), "--auth-token", token])
        # As in Docker, the server inherits what the ENTRYPOINT sets up, such as an environment.
        entrypoint = [] if "start_command" in options else read_entrypoint(sandbox)
        start = commands.start(
            reference_of(sandbox._async),
            [*entrypoint, "/bin/sh", "-c", command.format(arguments)],
            listed_argv=["swerex-remote", "--port", str(_PORT)],  # without the token
        )
        server = Exec(run(start))
        self._server_id = server.id
        # Disconnect, because the server would block if its output were not read.
        server.disconnect()
        return self._cleanup.enter_context(sandbox.forward(_PORT))

    def _check_server(self) -> None:
        """Raise an error with the server's output if it has ended."""
        for process in self.sandbox.execs():
            if process.id == self._server_id and not process.is_running:
                result = self.sandbox.attach(process.id).wait(output_limit=OUTPUT_LIMIT_BYTES)
                raise RuntimeError(
                    f"the server of SWE-ReX has ended with status {result.exit_code}:\n"
                    f"{result.stdout}{result.stderr}"
                )
