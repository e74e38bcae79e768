"""The service for the sandboxes of this node: execs, logs, connections and usage.

`AgentService` inherits the calls for files and ports.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, Final

from google.protobuf import empty_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.gating import apply_policies
from prism_agent.api.ports import BackgroundTask, PortService
from prism_agent.api.requests import Context, expect_chunks, read_start
from prism_agent.network.connection_log import ConnectionLogs
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.execs import streams
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.execs.session import make_user_directory, validate_session
from prism_agent.sandboxes.history.commands import GatedCommand
from prism_agent.turns import run_for
from prism_contract import limits
from prism_contract.errors import (
    InvalidArgumentError,
    PrismError,
    SandboxGoneError,
    WrongStateError,
)
from prism_contract.names import shorten, validate_env, validate_request_id, validate_user
from prism_daemon_base.grpc_server.call import ServerCall

#: Maximum rows and columns of a terminal: the kernel stores each in 16 bits.
_CELLS_MAX: Final = 65_535
#: Characters of each command in a list: up to 4,352 execs of a sandbox must fit in a message.
_ARGV_LISTED_MAX: Final = 160
#: Maximum sandboxes in a response with usage history. Each takes 5 KB and 1 ms.
_HISTORIES_MAX: Final = 100
#: The time at which this process started.
_START_TIME_NS: Final = time.time_ns()
#: Pause between two responses of a watch, so that a burst of short commands is sent as one.
_WATCH_PAUSE_S: Final = 0.2
#: Half of the groups that the supervisor can set. The other half is for the user's own groups.
_GROUPS_MAX: Final = 32
_ON_DISCONNECT: Final = frozenset(sandbox_pb2.OnDisconnect.values())
_ClientRequest = sandbox_pb2.ExecRequest | sandbox_pb2.AttachExecRequest


def validate_start(start: sandbox_pb2.ExecStart) -> None:
    """Check the first message of an exec.

    Raises:
        InvalidArgumentError: A field is invalid; the error names it.
    """
    if start.HasField("terminal"):
        _validate_size(start.terminal, "start.terminal")
    validate_user(start.user, "start.user")
    for group in start.groups[:]:
        if len(start.groups) > _GROUPS_MAX or not group or ":" in group:
            raise InvalidArgumentError(
                f"start.groups: use at most {_GROUPS_MAX} names or numbers", field="start.groups"
            )
        validate_user(group, "start.groups")
    if start.request_id:
        validate_request_id(start.request_id, "start.request_id")
    if start.session or start.command:
        validate_session(start)
    elif not start.image_command:
        _validate_argv(start.argv[:])
    elif start.argv:
        raise InvalidArgumentError(
            "start.argv: must be empty with image_command", field="start.argv"
        )
    if start.env:
        validate_env(start.env, "start.env", limits.COMMAND_ENV_BYTES_MAX)
    if "\0" in start.cwd:
        raise InvalidArgumentError(
            f"start.cwd: {shorten(start.cwd)} is not a path, such as /workspace", field="start.cwd"
        )
    if len(start.cwd.encode()) > limits.PATH_LENGTH_MAX:
        raise InvalidArgumentError("start.cwd: the path is too long", field="start.cwd")
    if start.HasField("timeout"):
        _validate_time_limit(start.timeout.ToNanoseconds(), "start.timeout")
    if start.HasField("cpu_time"):
        _validate_time_limit(start.cpu_time.ToNanoseconds(), "start.cpu_time")
    if start.detach and start.stdin:
        raise InvalidArgumentError(
            "start.stdin: a detached exec has no client that could send input; use either stdin or "
            "detach",
            field="start.stdin",
        )
    if start.on_disconnect not in _ON_DISCONNECT:
        raise InvalidArgumentError(
            f"start.on_disconnect: this node does not know the value {start.on_disconnect}; use "
            "KEEP or KILL, or upgrade prism-agent on the node",
            field="start.on_disconnect",
        )
    if start.detach and start.on_disconnect == sandbox_pb2.ON_DISCONNECT_KILL:
        raise InvalidArgumentError(
            "start.on_disconnect: a detached exec has no client that could disconnect; use "
            "either KILL or detach",
            field="start.on_disconnect",
        )


def _validate_time_limit(limit_ns: int, field: str) -> None:
    if not 0 <= limit_ns // 10**9 <= limits.TTL_S_MAX:
        text = f"{field}: out of range: use 0 (none) to {limits.TTL_S_MAX} s"
        raise InvalidArgumentError(text, field=field)


def _validate_argv(argv: list[str]) -> None:
    sizes = [len(each.encode()) for each in argv]
    size = sum(sizes) + len(sizes) * limits.ARGUMENT_OVERHEAD_BYTES
    if not argv or not argv[0]:
        raise InvalidArgumentError("start.argv: empty; name a program", field="start.argv")
    if max(sizes) > limits.ARGUMENT_BYTES_MAX:
        raise InvalidArgumentError(
            f"start.argv: an argument has {max(sizes)} bytes; Linux takes at most "
            f"{limits.ARGUMENT_BYTES_MAX}: send the data through stdin or a file",
            field="start.argv",
        )
    if size > limits.ARGV_BYTES_MAX:
        raise InvalidArgumentError(
            f"start.argv: {len(argv)} arguments with {size} bytes; Linux takes at most "
            f"{limits.ARGV_BYTES_MAX} with {limits.ARGUMENT_OVERHEAD_BYTES} more for each "
            "argument: send the data through stdin or a file",
            field="start.argv",
        )
    if "\0" in "".join(argv):
        raise InvalidArgumentError("start.argv: contains a NUL character", field="start.argv")


def _validate_signal(number: int) -> int:
    if not 1 <= number <= 64:
        raise InvalidArgumentError(f"signal: {number} is out of range: use 1 to 64", field="signal")
    return number


def _validate_size(size: sandbox_pb2.WindowSize, field: str) -> sandbox_pb2.WindowSize:
    if not (1 <= size.rows <= _CELLS_MAX and 1 <= size.columns <= _CELLS_MAX):
        raise InvalidArgumentError(
            f"{field}: {size.rows} rows and {size.columns} columns; use 1 to {_CELLS_MAX} of each",
            field=field,
        )
    return size


class AgentService(PortService):
    """Serves the sandboxes of this node. Requests name a sandbox by its ID."""

    def __init__(self, sandboxes: SandboxAccess, connections: ConnectionLogs) -> None:
        super().__init__(sandboxes)
        self._connections = connections
        apply_policies(self, sandboxes.histories)

    async def Exec(  # type: ignore[override]  # the server has its own type of context
        self, request_iterator: AsyncIterator[sandbox_pb2.ExecRequest], context: ServerCall
    ) -> AsyncIterator[Any]:
        """Run a command, and stream its output until it ends or the client disconnects."""
        start: sandbox_pb2.ExecStart = await read_start(request_iterator)
        expect_chunks(context, sandbox_pb2.ExecRequest, "stdin")
        validate_start(start)
        if start.wait_ready:
            await self._sandboxes.ready(start.sandbox)
        with self._sandboxes.keep_awake(start.sandbox):
            # Finish the iterator if possible: an unfinished generator needs a task to close it.
            only_reads = context.is_fully_read and await anext(request_iterator, None) is None
            if (gate := self._sandboxes.histories.gate(start.sandbox)) is not None:
                command = GatedCommand(gate, start.received)
                with closing(command), command.execs.keeping_output(start):
                    async for response in self._exec_gated(
                        command, start, request_iterator, context
                    ):
                        yield response
                return
            with ExitStack() as held:
                with ExitStack() as place:
                    execs = await self._prepare(start, context, place)
                    held.enter_context(execs.keeping_output(start))
                    exec_ = await execs.start(start)
                started = _started_response(exec_)
                is_complete = start.inline_result and streams.add_result(exec_, started.started)
                yield started
                if is_complete:
                    execs.output_was_read(exec_)
                if is_complete or start.detach:
                    return
                if only_reads and not start.skip_unread_output:
                    responses = streams.follow(execs, exec_, 0)
                else:
                    responses = _stream(execs, exec_, 0, request_iterator, start)
                async for response in responses:
                    yield response

    async def _prepare(
        self, start: sandbox_pb2.ExecStart, context: Context, place: ExitStack
    ) -> ExecManager:
        """Return the execs of a sandbox as soon as it can take a command, which gets a `place`."""
        if not start.helper:
            await self._sandboxes.wait_for_server(start.sandbox, start.request_id)
        # The command that frees the place is a step, whose files must be read before this begins.
        place.enter_context(await self._sandboxes.admit_command(start, context))
        await self._sandboxes.histories.wait_for_files(start.sandbox)
        execs = self._sandboxes.execs(start.sandbox)
        if start.session and (uid := await execs.find_uid(start.user)):
            open_files = partial(self._sandboxes.open_files, start.sandbox, context)
            await make_user_directory(open_files, uid)
        return execs

    async def _exec_gated(
        self,
        command: GatedCommand,
        start: sandbox_pb2.ExecStart,
        requests: AsyncIterator[sandbox_pb2.ExecRequest],
        context: Context,
    ) -> AsyncIterator[Any]:
        with ExitStack() as place:
            exec_ = await command.start(start, partial(self._prepare, start, context, place))
        await command.release_start(exec_, start)
        started = _started_response(exec_)
        can_inline = start.inline_result and not start.received.run
        if is_complete := can_inline and streams.add_result(exec_, started.started):
            await command.release_result(exec_)
        command.describe(started.started)
        yield started
        if is_complete:
            command.execs.output_was_read(exec_)
        elif not start.detach:
            source = _stream(command.execs, exec_, command.after_sequence, requests, start)
            async for response in command.responses(exec_, source):
                yield response

    async def AttachExec(
        self, request_iterator: AsyncIterator[sandbox_pb2.AttachExecRequest], context: Context
    ) -> AsyncIterator[sandbox_pb2.ExecResponse]:
        """Stream the output of an exec, from any position on."""
        start: sandbox_pb2.AttachStart = await read_start(request_iterator)
        expect_chunks(context, sandbox_pb2.AttachExecRequest, "stdin")
        if start.after_sequence < 0:
            raise InvalidArgumentError(
                "start.after_sequence: must not be negative", field="start.after_sequence"
            )
        with self._sandboxes.keep_awake(start.sandbox, running=False):
            execs = self._sandboxes.execs(start.sandbox, running=False)
        if (gate := self._sandboxes.histories.gate(start.sandbox)) is not None:
            if not start.HasField("received"):
                start.received.sequence = start.after_sequence
            with closing(GatedCommand(gate, start.received)) as command:
                async for response in _attach_gated(command, start, request_iterator):
                    yield response
            return
        exec_ = execs.get(start.exec_id)
        yield _started_response(exec_)
        if start.input_only:
            await _handle_requests(execs, exec_, request_iterator)
            return
        async for response in _stream(execs, exec_, start.after_sequence, request_iterator, start):
            yield response

    async def ListExecs(
        self, request: sandbox_pb2.ListExecsRequest, context: Context
    ) -> sandbox_pb2.ListExecsResponse:
        """Return the known execs of a sandbox, with shortened commands."""
        execs = self._sandboxes.execs(request.sandbox, running=False)
        listed = execs.listed(with_helpers=request.with_helpers)
        infos = [each.info(_ARGV_LISTED_MAX) for each in listed]
        return sandbox_pb2.ListExecsResponse(execs=infos)

    async def WatchExecs(
        self, request: sandbox_pb2.WatchExecsRequest, context: Context
    ) -> AsyncIterator[sandbox_pb2.WatchExecsResponse]:
        """Stream the execs of a sandbox: first all, and then each one that starts or ends.

        Raises:
            SandboxGoneError: The sandbox ended.
        """
        execs = self._sandboxes.execs(request.sandbox, running=False)
        # For each exec, whether it was running at the time of the last response.
        sent: dict[str, bool] | None = None
        while True:
            changed = execs.changed
            has_ended = execs.ended
            listed = execs.listed(with_helpers=request.with_helpers)
            infos = [
                each.info(_ARGV_LISTED_MAX)
                for each in listed
                if sent is None or sent.get(each.record.exec_id) is not each.running
            ]
            is_first = sent is None
            # An exec can end while the client receives this response.
            sent = {each.record.exec_id: each.running for each in listed}
            if infos or is_first:
                yield sandbox_pb2.WatchExecsResponse(execs=infos)
            if has_ended:
                raise SandboxGoneError("the sandbox ended")
            await asyncio.sleep(_WATCH_PAUSE_S)
            await changed.wait()

    async def GetExec(
        self, request: sandbox_pb2.GetExecRequest, context: Context
    ) -> sandbox_pb2.ExecInfo:
        """Return one exec."""
        return self._sandboxes.execs(request.sandbox, running=False).get(request.exec_id).info()

    async def KillExec(
        self, request: sandbox_pb2.KillExecRequest, context: Context
    ) -> empty_pb2.Empty:
        """Send a signal to all processes of an exec."""

        async def send() -> empty_pb2.Empty:
            execs = self._sandboxes.execs(request.sandbox)
            number = _validate_signal(request.signal)
            exec_ = execs.get(request.exec_id)
            await execs.signal_when_connected(exec_, number, first_only=request.first_process_only)
            return empty_pb2.Empty()

        return await self._once(request, send, "kill", request.exec_id, str(request.signal))

    async def ListConnections(
        self, request: sandbox_pb2.ListConnectionsRequest, context: Context
    ) -> sandbox_pb2.ListConnectionsResponse:
        """Return the log of connections of a sandbox."""
        self._sandboxes.execs(request.sandbox, running=False)  # fails if it is not on this node
        project = self._project_of([request.sandbox])
        return await self._connections.read(request.sandbox, request.only_refused, project)

    def _project_of(self, sandbox_ids: list[str]) -> str:
        """Return the project of the first of these sandboxes that is on this node."""
        sandboxes = self._sandboxes.reconciler.sandboxes
        return next((sandboxes[it].wanted.project for it in sandbox_ids if it in sandboxes), "")

    async def MeasureSandboxes(
        self, request: sandbox_pb2.MeasureSandboxesRequest, context: Context
    ) -> sandbox_pb2.MeasureSandboxesResponse:
        """Measure the usage of sandboxes. Sandboxes without processes on this node are omitted."""
        if len(request.sandbox_ids) > limits.PAGE_SIZE_MAX:
            raise InvalidArgumentError(
                f"sandbox_ids: {len(request.sandbox_ids)} IDs; use up to {limits.PAGE_SIZE_MAX}",
                field="sandbox_ids",
            )
        if request.with_history and not 1 <= len(request.sandbox_ids) <= _HISTORIES_MAX:
            raise InvalidArgumentError(
                f"with_history: only possible for 1 to {_HISTORIES_MAX} sandbox_ids",
                field="with_history",
            )
        if request.with_ports and len(request.sandbox_ids) != 1:
            raise InvalidArgumentError(
                "with_ports: only possible for one of sandbox_ids", field="with_ports"
            )
        ids = list(request.sandbox_ids)
        measure = partial(self._sandboxes.measure, ids, with_history=request.with_history)
        usages = await run_for(self._project_of(ids), measure)
        if len(ids) == 1 and usages and (used_ns := self._sandboxes.last_activity_ns(ids[0])):
            usages[0].last_activity_time.FromNanoseconds(used_ns)
        if request.with_ports and usages:
            usages[0].ports.extend(await self._sandboxes.find_ports(usages[0].sandbox_id))
            usages[0].agent_start_time.FromNanoseconds(_START_TIME_NS)
            if (network := self._sandboxes.network_in_force(ids[0])) is not None:
                usages[0].network.CopyFrom(network)
            if (settings := self._sandboxes.settings_in_force(ids[0])) is not None:
                usages[0].settings.CopyFrom(settings)
        return sandbox_pb2.MeasureSandboxesResponse(usages=usages)

    async def StreamLogs(
        self, request: sandbox_pb2.StreamLogsRequest, context: Context
    ) -> AsyncIterator[sandbox_pb2.StreamLogsResponse]:
        """Stream the output of all execs of a sandbox, or of one."""
        execs = self._sandboxes.execs(request.sandbox, running=False)
        moved_s = self._sandboxes.moved_s(request.sandbox)
        async for response in streams.stream_logs(execs, request, moved_s):
            yield response


async def _attach_gated(
    command: GatedCommand,
    start: sandbox_pb2.AttachStart,
    requests: AsyncIterator[sandbox_pb2.AttachExecRequest],
) -> AsyncIterator[Any]:
    exec_ = await command.attach(start)
    started = _started_response(exec_)
    command.describe(started.started)
    yield started
    if start.input_only:
        await _handle_requests(command.execs, exec_, requests)
        return
    source = _stream(command.execs, exec_, command.after_sequence, requests, start)
    async for response in command.responses(exec_, source):
        yield response


def _started_response(exec_: Exec) -> sandbox_pb2.ExecResponse:
    started = sandbox_pb2.ExecStarted(
        exec_id=exec_.record.exec_id, stdin_sequence=exec_.input.sequence, pid=exec_.pid
    )
    return sandbox_pb2.ExecResponse(started=started)


async def _stream(
    execs: ExecManager,
    exec_: Exec,
    after_sequence: int,
    requests: AsyncIterator[_ClientRequest],
    start: sandbox_pb2.ExecStart | sandbox_pb2.AttachStart,
) -> AsyncIterator[Any]:
    """Yield the encoded output and the result of an exec, and handle the client's requests.

    An invalid request raises its error between two pieces of output. The error does not cancel this
    task, because the task may be waiting inside gRPC at that time.
    """
    failure: Exception | None = None
    is_reading = False if start.not_reading else None

    def set_reading(value: bool) -> None:
        nonlocal is_reading
        is_reading = value

    async def handle_requests() -> None:
        nonlocal failure
        try:
            await _handle_requests(execs, exec_, requests, set_reading)
        except (PrismError, TimeoutError) as error:
            failure = error
            exec_.notify()

    def check() -> None:
        if failure is not None:
            raise failure

    async with BackgroundTask(handle_requests()):
        is_client_reading = (lambda: is_reading) if start.skip_unread_output else None
        async for response in streams.follow(
            execs, exec_, after_sequence, check, is_reading=is_client_reading
        ):
            yield response


async def _handle_requests(
    execs: ExecManager,
    exec_: Exec,
    requests: AsyncIterator[_ClientRequest],
    set_reading: Callable[[bool], None] = lambda _: None,
) -> None:
    """Handle a client's requests to an exec, such as input, until it has sent the last one.

    Raises:
        PrismError: A request is invalid.
    """
    async for request in requests:
        match request.WhichOneof("request"):
            case "stdin":
                await execs.write_stdin(exec_, request.stdin, request.stdin_sequence)
            case "stdin_eof":
                await execs.close_stdin(exec_)
            case "signal":
                number = _validate_signal(request.signal)
                with suppress(WrongStateError):  # the client is about to get the exit status
                    await execs.signal_when_connected(exec_, number)
            case "resize":
                size = _validate_size(request.resize, "resize")
                execs.resize(exec_, size.rows, size.columns)
            case "reading":
                set_reading(request.reading)
            case "start":
                raise InvalidArgumentError(
                    "start: only allowed in the first request", field="start"
                )
            case _:
                # Ignore requests that only newer clients know.
                pass
