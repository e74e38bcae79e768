"""Runs the program of a request in a new sandbox, and repeats that if the cluster fails."""

import asyncio
import base64
import logging
import os
import posixpath
import signal
import time
from collections.abc import Sequence
from typing import Annotated, Final, Literal, cast

import msgspec

from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands, files
from prism_client.aio.operations.lifecycle import create_sandbox, delete_quietly
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions
from prism_client.aio.results import ExecTimeoutError, Result, Usage, describe_failure
from prism_client.shells import run_after
from prism_contract.backoff import Backoff
from prism_contract.causes import NODE_OVERLOADED
from prism_contract.errors import PrismError
from prism_contract.limits import MEMORY_BYTES_MAX, MEMORY_BYTES_MIN, MIB
from prism_contract.reasons import has_trait, origin_of
from prism_daemon_base.fairness import SharedSlots
from prism_gateway.responses import RefusedError
from prism_gateway.sandbox_fusion import stack
from prism_gateway.sandbox_fusion.languages import Language

logger = logging.getLogger(__name__)

_DIRECTORY: Final = "/tmp/run_code"  # noqa: S108 - in a new sandbox, and each user can create it
#: The input is a file. With a stream, a program could time out while it waits for the cluster.
_STDIN: Final = f"{_DIRECTORY}.stdin"
#: Limit for each output stream, and for all fetched files together. They are held in memory.
_OUTPUT_BYTES_MAX: Final = 4 * MIB
#: The limit for the second run of a program that has succeeded with more. Few such runs overlap.
_LARGE_OUTPUT_BYTES_MAX: Final = 32 * MIB
#: The messages of a response that has exceeded its limit.
_INCOMPLETE: Final = ("OUTPUT_TRUNCATED", "FILE_TOO_LARGE")
#: The real wait for a CPU can exceed a node's estimate by this factor.
_WAIT_MARGIN: Final = 1.5
#: Each file costs a call.
_FILES_MAX: Final = 1000
#: How often a program is started. It may be the cause of a failure that looks like the cluster's.
_STARTS_MAX: Final = 8
#: The pause between two attempts doubles up to this time.
_PAUSE_MAX_S: Final = 10.0
_OPTIONS: Final[SandboxOptions] = {
    # With a reservation, a burst waits in the scheduler's queue, and does not overload the nodes.
    "reserved_cpu": 0.5,
    "wait_for_quota": True,
    "wait_for_node": True,
    "on_preemption": "delete",
    # Deletes the sandbox if the gateway could not.
    "idle_timeout": 120,
    "labels": {"created-by": "run_code"},
}
_PREPARE: Final = f"""
for tool; do command -v "$tool" || {{ echo "$tool is not installed" >&2; exit 1; }}; done
mkdir -p {_DIRECTORY} && cd {_DIRECTORY} || exit
"""
_Seconds = Annotated[float, msgspec.Meta(ge=0.001, le=86_400)]
_Megabytes = Annotated[int, msgspec.Meta(le=MEMORY_BYTES_MAX // MIB)]


class FileData(bytes):
    """The contents of a file in a request."""


def decode_base64(_kind: type, text: str) -> FileData:
    """Decode a file as SandboxFusion does, which skips line breaks and other characters."""
    return FileData(base64.b64decode(text))


class Request(msgspec.Struct, frozen=True, rename={"memory_mib": "memory_limit_MB"}):
    """The body of a request. The contents of files are base64."""

    code: str
    language: str
    stdin: str | None = None
    compile_timeout: _Seconds = 10
    run_timeout: _Seconds = 10
    memory_mib: _Megabytes | None = None
    files: Annotated[dict[str, FileData | None], msgspec.Meta(max_length=_FILES_MAX)] = {}
    fetch_files: Annotated[tuple[str, ...], msgspec.Meta(max_length=_FILES_MAX)] = ()


class CommandResult(msgspec.Struct, frozen=True):
    """How the compiler or the program has ended. A negative `return_code` is a signal."""

    status: Literal["Finished", "TimeLimitExceeded"]
    execution_time: float
    return_code: int | None
    stdout: str
    stderr: str


class Response(msgspec.Struct):
    """The body of a response. Only a fault of the program has the status "Failed"."""

    status: Literal["Success", "Failed", "SandboxError"]
    message: str = ""
    compile_result: CommandResult | None = None
    run_result: CommandResult | None = None
    executor_pod_name: str | None = None
    files: dict[str, bytes] = {}


def is_temporary(error: PrismError) -> bool:
    """Return whether another sandbox can succeed, such as after somebody has deleted this one."""
    passes = has_trait(error.cause or error.reason, "passes")
    return error.origin == "cluster" or error.retry is not None or passes


def charged_time_s(usage: Usage | None) -> float | None:
    """Return the time of a command without its wait for a CPU; None if it was not measured."""
    if usage is None or usage.run_s is None or usage.cpu_wait_s is None:
        return None
    return max(usage.run_s - _WAIT_MARGIN * usage.cpu_wait_s, usage.cpu_s)


def _is_incomplete_success(response: Response) -> bool:
    return response.status == "Success" and response.message in _INCOMPLETE


class Run:
    """The attempts to get a verdict for one request."""

    def __init__(self, connection: Connection, language: Language, request: Request) -> None:
        self._connection = connection
        self._language = language
        self._request = request
        self._memory_bytes = max(request.memory_mib or 0, 0) * MIB
        self._starts = 0
        self._output_limit = _OUTPUT_BYTES_MAX
        #: Ambiguous failures that have caused a retry. The second time, the program is blamed.
        self._retried_failures: set[str] = set()
        self._needs_stack = False
        #: The ratio of elapsed time to CPU time at which a program that only waits is killed.
        self._timeout_factor = 3
        #: Why there is no verdict yet.
        self.obstacle = "the cluster or the project has no free capacity"

    @property
    def duration_max_s(self) -> float:
        """How long the commands of an attempt can take."""
        compile_s = self._timeout_s(self._request.compile_timeout) if self._language.compile else 0
        return compile_s + self._timeout_s(self._request.run_timeout)

    def _timeout_s(self, cpu_s: float) -> float:
        return self._timeout_factor * cpu_s + 1

    async def judge(self, large_slots: SharedSlots) -> Response:
        """Return the verdict. The caller must limit the time.

        Args:
            large_slots: Limits the number of runs with a large output.

        Raises:
            PrismError: There is no verdict, and another attempt would not help.
        """
        response = await self._repeat()
        if _is_incomplete_success(response):
            self._output_limit = _LARGE_OUTPUT_BYTES_MAX
            async with large_slots.turn(self._connection.config.project):
                large = await self._repeat()
            if not _is_incomplete_success(large):
                return large
            # Both are incomplete, and the small one takes less of the project's memory.
            response.message = large.message
            response.status = "Failed"
        return response

    def _retry_once(self, failure: str) -> None:
        """Repeat the run at the first failure of a kind that the program may not have caused."""
        if failure not in self._retried_failures:
            self._retried_failures.add(failure)
            raise PrismError(failure)

    async def _repeat(self) -> Response:
        backoff = Backoff(0.2, _PAUSE_MAX_S, jitter=0.5)
        while True:
            try:
                return await self._attempt()
            except PrismError as error:
                if not is_temporary(error) or self._starts >= _STARTS_MAX:
                    raise
                logger.info("run_code: trying again after %s: %s", error.reason, error.message)
                self.obstacle = error.message
                if error.reason == NODE_OVERLOADED:
                    self._timeout_factor *= 2
            await asyncio.sleep(backoff.next_s())

    async def _attempt(self) -> Response:
        options = cast("SandboxOptions", {**_OPTIONS, **self._language.options})
        if self._memory_bytes:
            options["memory"] = max(self._memory_bytes, MEMORY_BYTES_MIN)
        connection, record, _ = await create_sandbox(
            self._connection, self._language.image, options
        )
        # No other caller uses this sandbox, so the gateway itself tracks its recoveries.
        sandbox = SandboxRef(connection, record)
        try:
            await self._prepare(sandbox)
            self._starts += 1
            return await self._run(sandbox)
        finally:
            await delete_quietly(sandbox.connection, sandbox.id)

    async def _prepare(self, sandbox: SandboxRef) -> None:
        """Check the tools before the program can remove them, and write the files."""
        language = self._language
        request = self._request
        programs = (*language.compile[:1], language.run[0])
        # A relative path names a file of the request or of the compiler, which does not exist yet.
        tools = (it for it in programs if it.startswith("/") or "/" not in it)
        script = _PREPARE + language.setup
        result = await commands.run(sandbox, ["sh", "-c", script, "sh", *tools], helper=True)
        if result.signal:
            raise PrismError(describe_failure(result))
        if result.exit_code:
            text = f"the image {language.image} cannot run {request.language}"
            raise RefusedError(422, f"{text}: {describe_failure(result)}")
        if request.stdin:
            await files.write(sandbox, _STDIN, request.stdin.encode())
        for name, data in {**request.files, language.file: request.code.encode()}.items():
            if data is not None:
                await files.write_with_parents(sandbox, posixpath.join(_DIRECTORY, name), data)

    async def _run(self, sandbox: SandboxRef) -> Response:
        language = self._language
        request = self._request
        response = Response("Failed", executor_pod_name=sandbox.id)
        if language.compile:
            response.compile_result = await self._exec(
                sandbox, language.compile, request.compile_timeout, os.devnull, response
            )
        if response.compile_result is None or response.compile_result.return_code == 0:
            response.run_result = await self._run_program(sandbox, response)
            if response.run_result.return_code == 0:
                response.status = "Success"
        await self._fetch(sandbox, response)
        return response

    async def _run_program(self, sandbox: SandboxRef, response: Response) -> CommandResult:
        """Run the program. If it may have crashed for lack of stack, the next attempt has more."""
        argv = self._language.run
        is_extended = self._needs_stack and await stack.build_library(sandbox)
        if is_extended:
            argv = ("env", f"LD_PRELOAD={stack.LIBRARY}", *argv)
        stdin = _STDIN if self._request.stdin else os.devnull
        result = await self._exec(sandbox, argv, self._request.run_timeout, stdin, response)
        has_crashed = result.return_code in (-signal.SIGSEGV, 128 + signal.SIGSEGV)
        if has_crashed and not is_extended and await stack.is_smaller(sandbox, self._memory_bytes):
            self._needs_stack = True
            self._retry_once(
                "the program has crashed, perhaps because its runtime limits the stack"
            )
            response.message = "STACK_LIMITED"
        return result

    async def _exec(
        self,
        sandbox: SandboxRef,
        argv: Sequence[str],
        cpu_s: float,
        stdin: str,
        response: Response,
    ) -> CommandResult:
        """Run a command. Errors that the program has caused are results; others are raised."""
        # As in SandboxFusion, a deep recursion may use all of the requested memory.
        limit = f"ulimit -s {self._memory_bytes // 1024} 2>/dev/null;" if self._memory_bytes else ""
        began_s = time.monotonic()
        try:
            result = await commands.run(
                sandbox,
                run_after(f"{limit} cd {_DIRECTORY} && exec <{stdin} || exit", *argv),
                cpu_time=cpu_s,
                timeout=self._timeout_s(cpu_s),
                output_limit=self._output_limit,
                listed_argv=argv,
            )
            code: int | None = -result.signal or result.exit_code
        except PrismError as error:
            if error.origin != "sandbox":
                raise
            if isinstance(error, ExecTimeoutError):
                result = error.result
                code = None
            else:  # the program has ended its sandbox
                result = Result(0, reason=error.cause)
                code = -signal.SIGKILL
        if result.reason and origin_of(result.reason) != "sandbox":
            raise PrismError(describe_failure(result), metadata={"cause": result.reason})
        is_out_of_memory = result.reason == "OUT_OF_MEMORY" or (
            result.usage and result.usage.oom_kills
        )
        if is_out_of_memory:
            # The kernel also kills processes if a node fills up too fast.
            self._retry_once("a process was killed, perhaps because its node lacked memory")
        response.message = result.reason or ("OUTPUT_TRUNCATED" if result.is_truncated else "")
        if (time_s := charged_time_s(result.usage)) is None:
            time_s = time.monotonic() - began_s
        elif code is not None and time_s > cpu_s:
            # The wait is an estimate, and a first run may also wait for the data of its image.
            self._retry_once(f"{argv[0]} has ended too late, perhaps because its node was slow")
            code = None
            response.message = "TIMEOUT"
        status: Final = "TimeLimitExceeded" if code is None else "Finished"
        return CommandResult(status, time_s, code, *self._outputs(result))

    def _outputs(self, result: Result) -> list[str]:
        """Return standard output and standard error, each with a mark if it is incomplete."""
        streams = (result.stdout_bytes, result.stderr_bytes)
        is_lost = result.is_truncated and max(map(len, streams)) < self._output_limit
        if is_lost:
            self._retry_once("output was lost, because the gateway has read it too slowly")
        texts = []
        for data in streams:
            # Clients ignore `message`. The end of a wrong output must not pass as the right one.
            is_cut = is_lost or (result.is_truncated and len(data) >= self._output_limit)
            texts.append(("[truncated]\n" if is_cut else "") + data.decode(errors="replace"))
        return texts

    async def _fetch(self, sandbox: SandboxRef, response: Response) -> None:
        """Add the requested files, except those that the program has not made, or too large."""
        for name in dict.fromkeys(self._request.fetch_files):
            path = posixpath.join(_DIRECTORY, name)
            left = self._output_limit - sum(map(len, response.files.values()))
            try:
                response.files[name] = await files.read(sandbox, path, left)
            except PrismError as error:
                if error.origin != "sandbox":
                    raise
                if error.reason == "FILE_TOO_LARGE":
                    response.message = error.reason
