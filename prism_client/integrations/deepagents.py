"""A backend for deepagents: the agent's commands and files are in a Prism sandbox.

Example:
    from deepagents import create_deep_agent
    from prism_client.integrations.deepagents import PrismSandbox

    with PrismSandbox() as backend:
        agent = create_deep_agent(model="anthropic:claude-sonnet-4-5", backend=backend)
        question = "Write a program that prints the first 10 primes, and run it."
        answer = agent.invoke({"messages": [("user", question)]})
        print(answer["messages"][-1].text)
"""

from typing import Any, Final

from deepagents.backends.protocol import (
    ExecuteResponse,
    FileDownloadResponse,
    FileUploadResponse,
)
from deepagents.backends.sandbox import BaseSandbox

from prism_client import ExecTimeoutError, InvalidArgumentError, Result, Sandbox
from prism_client.aio.copying import READ_LIMIT_BYTES
from prism_client.aio.exec import OUTPUT_LIMIT_BYTES
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.arguments import to_seconds
from prism_client.integrations.faults import FaultLatch
from prism_client.integrations.results import memory_note, with_usage
from prism_client.shells import bash_or_sh
from prism_client.sync.event_loop import run, run_from_loop

#: Writes standard input to a file, which keeps its permissions if it exists.
_WRITE: Final = 'mkdir -p "${1%/*}/" && cat > "$1"'
#: Messages of the kernel, and the codes of deepagents for errors that a model can correct.
_FILE_ERRORS: Final = {
    "No such file or directory": "file_not_found",
    "Is a directory": "is_directory",
    "Not a directory": "invalid_path",
    "Permission denied": "permission_denied",
}
#: This idle timeout stops the sandbox of a program that has crashed, but is long enough for a
#: person who takes a break.
_IDLE_TIMEOUT_S: Final = 24 * 3600
#: Exit status of a command that timed out. The program `timeout` uses the same status.
_TIMEOUT_STATUS: Final = 124
#: Exit status of a command that cannot be started, as in a shell.
_CANNOT_START: Final = 126


class PrismSandbox(BaseSandbox):
    """A backend of deepagents that runs commands and keeps files in a sandbox.

    Agents with the same backend share its files. `with` deletes the sandbox at the end of the
    block, even if the caller has passed it in. Each method has an asyncio variant with the prefix
    "a". If such a call is cancelled, its command is killed.

    Args:
        sandbox: The sandbox to use. Its image needs python3. Default: a new one, with the system
            directories of its node, which stops after a day without use. It keeps its files, and
            the next call starts it again.
        user: NAME, UID, NAME:GROUP or UID:GID that runs the commands and owns the files. Default:
            the user of the image, usually root.
        command_timeout: Time after which a command is killed if the agent gives no limit: seconds,
            or text such as "30m". 0: never.

    Example:
        sandbox = Sandbox.create("python:3.12-slim", idle_timeout="1h", on_idle="stop")
        backend = PrismSandbox(sandbox)
    """

    def __init__(
        self,
        sandbox: Sandbox | None = None,
        *,
        user: str = "",
        command_timeout: float | str = "30m",
    ) -> None:
        self._command_timeout = to_seconds("command_timeout", command_timeout)
        self.sandbox = sandbox or Sandbox.create(idle_timeout=_IDLE_TIMEOUT_S, on_idle="stop")
        self._async = self.sandbox._async
        self._user = user
        self._faults = FaultLatch()

    @property
    def id(self) -> str:
        """Id of the sandbox."""
        return self.sandbox.id

    def __enter__(self) -> "PrismSandbox":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Delete the sandbox with its files."""
        self.sandbox.delete()

    def execute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        """Run a shell command, and return its output and exit status.

        Args:
            command: The command, for bash. It starts in the working directory of the image.
            timeout: Seconds after which the command is killed. 0: never.

        Raises:
            ClusterFaultError: The cluster has failed, now or in an earlier call.
            PrismError: The sandbox does not exist any more.
        """
        return run(self._execute(command, timeout))

    async def aexecute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        """Run a shell command, as `execute` does."""
        return await run_from_loop(self._execute(command, timeout))

    async def _exec(self, argv: list[str], **options: Any) -> Result:
        with self._faults.guard():
            return await commands.run(reference_of(self._async), argv, user=self._user, **options)

    async def _execute(self, command: str, timeout: float | None) -> ExecuteResponse:
        limit = self._command_timeout if timeout is None else timeout
        try:
            result = await self._exec(
                # The output has both streams in the order in which they were written.
                bash_or_sh("-c", command, before="exec 2>&1"),
                timeout=limit or None,
                output_limit=OUTPUT_LIMIT_BYTES,
                listed_argv=["sh", "-c", command],
            )
        except ExecTimeoutError as error:
            note = f"The command was killed, because it took longer than {limit:g} seconds."
            return _to_response(error.result, _TIMEOUT_STATUS, note)
        except InvalidArgumentError as error:
            # The model can correct a command that is too long or has a NUL. It cannot set `user`.
            if error.field == "start.user":
                raise
            refusal = Result(exit_code=_CANNOT_START, stdout_bytes=b"", stderr_bytes=b"")
            return _to_response(refusal, _CANNOT_START, error.message)
        return _to_response(result, result.exit_code, memory_note(result))

    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        """Write files into the sandbox. Missing directories are created.

        Args:
            files: Absolute paths and contents.

        Returns:
            For each file, in the same order, whether it was written.
        """
        return run(self._upload(files))

    async def aupload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        """Write files into the sandbox, as `upload_files` does."""
        return await run_from_loop(self._upload(files))

    async def _upload(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        return [
            FileUploadResponse(path=path, error=(await self._transfer(path, data))[1])
            for path, data in files
        ]

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        """Return the contents of files.

        Args:
            paths: Absolute paths.

        Returns:
            For each file, in the same order, its contents or an error.
        """
        return run(self._download(paths))

    async def adownload_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        """Return the contents of files, as `download_files` does."""
        return await run_from_loop(self._download(paths))

    async def _download(self, paths: list[str]) -> list[FileDownloadResponse]:
        responses = []
        for path in paths:
            content, error = await self._transfer(path)
            responses.append(FileDownloadResponse(path=path, content=content, error=error))
        return responses

    async def _transfer(
        self, path: str, data: bytes | None = None
    ) -> tuple[bytes | None, str | None]:
        """Write `data` to a file, or read the file if `data` is None.

        This uses commands, so that the permissions of the user apply.

        Returns:
            The contents, and the error; one of them is None.
        """
        if not path.startswith("/") or "\0" in path:
            return None, "invalid_path"
        read = ["head", "-c", str(READ_LIMIT_BYTES + 1), path]
        try:
            result = await self._exec(
                read if data is None else ["sh", "-c", _WRITE, "sh", path],
                input=data,
                env={"LC_ALL": "C"},
                timeout=self._command_timeout or None,  # a pipe would block forever
                output_limit=READ_LIMIT_BYTES + 1,
                # A read is not a helper command: it must fail if the sandbox was restored to
                # earlier files.
                listed_argv=["read" if data is None else "write", path],
            )
        except ExecTimeoutError as error:
            return None, error.message
        if len(result.stdout_bytes) > READ_LIMIT_BYTES:
            return None, f"the file is larger than {READ_LIMIT_BYTES} bytes"
        if result.exit_code == 0:
            return result.stdout_bytes, None
        message = result.stderr.strip()
        codes = (code for text, code in _FILE_ERRORS.items() if message.endswith(text))
        return None, next(codes, message or f"exit status {result.exit_code}")


def _to_response(result: Result, exit_code: int, note: str = "") -> ExecuteResponse:
    output = result.stdout
    if note:
        output = f"{output.rstrip()}\n{note}".lstrip()
    response = ExecuteResponse(output=output, exit_code=exit_code, truncated=result.is_truncated)
    return with_usage(response, result)
