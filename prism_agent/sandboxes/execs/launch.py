"""Sends an exec to the supervisor, with its command, environment, ring and stdin."""

import errno
import os
import posixpath
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import Message, Request
from prism_agent.runtime.guest import ExecChannel, ExecFiles
from prism_agent.sandboxes.execs.context import ExecContext
from prism_agent.sandboxes.execs.exec import Exec, ExecRecord
from prism_agent.sandboxes.execs.start_command import MAIN_ID
from prism_agent.sandboxes.execs.variables import keep_variables
from prism_contract.errors import DiskFullError, PrismError, QueueFullError
from prism_contract.reasons import BY_SANDBOX

_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: Nearly every program supports this terminal type. A client can set another one in `env`.
_TERM: Final = "xterm-256color"
#: The prefix of the ids of execs that list the processes of their sandbox.
LISTER: Final = "ps"
_DISK_FULL: Final = "the node has no disk space left for the output of a command"


def launch(
    exec_: Exec,
    start: sandbox_pb2.ExecStart,
    context: ExecContext,
    client: SupervisorClient,
    channel: ExecChannel,
    prepared_ring: Path | None,
) -> None:
    """Create the exec's files and write its record, then send it to the supervisor.

    Args:
        exec_: The exec. It must not have files yet.
        start: The request.
        context: User, default directory and environment.
        client: The connection to the supervisor.
        channel: Passes the exec's files to the supervisor.
        prepared_ring: The ring that was prepared at the start of the sandbox; if None, create one.

    Raises:
        SandboxGoneError: The connection to the supervisor is closed.
        DiskFullError: The node's disk is full. The exec was not sent.
        OSError: The agent has no descriptors left. The exec was not sent.
    """
    record = exec_.record
    spec = _encode_spec(exec_, start, context)
    flags = _flags(record, start)
    if start.inline_result:
        flags |= protocol.EXEC_QUIET
    if client.version >= protocol.EXEC_FLAG_SINCE[protocol.EXEC_KEEP_WINDOW]:
        flags |= protocol.EXEC_KEEP_WINDOW
    # The sh that chooses the shell takes a sixth of the CPU time of a session's short command.
    if start.session and client.version >= protocol.EXEC_FLAG_SINCE[protocol.EXEC_TRY_BASH]:
        flags |= protocol.EXEC_TRY_BASH
    request = Message(Request.EXEC, record.number, round(record.timeout_s * 1e9), flags)
    closing: list[int] = []
    try:
        ring = Ring.create(exec_.ring_path, exec_.ring_bytes, prepared_ring).fileno()
        closing.append(ring)
        exec_.save()
        exec_.window = protocol.OVERWRITE if record.detached else exec_.ring_bytes
        files = ExecFiles(record.number, spec, ring, record.stdin, record.terminal)
        descriptors, stdin = channel.hand_over(files, closing)
        if stdin >= 0:
            exec_.input.set_descriptor(os.dup(stdin))
        # This must be the last step that can fail: once sent, the exec runs, and the caller must
        # not drop it.
        client.send(request, descriptors)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        raise DiskFullError(_DISK_FULL) from None
    finally:
        for each in closing:
            os.close(each)


def start_error(number: int, record: ExecRecord) -> PrismError:
    """Return the error for the errno with which an exec has failed to start."""
    if number == errno.ENOSPC and not record.terminal:  # it also means "too many terminals"
        return DiskFullError(_DISK_FULL)
    text = f"the sandbox cannot start a process: {os.strerror(number)}"
    return QueueFullError(text, retry_after_s=1.0, metadata=BY_SANDBOX)


def _encode_spec(exec_: Exec, start: sandbox_pb2.ExecStart, context: ExecContext) -> bytes:
    env = {"PATH": _PATH, "HOME": context.user.home, **context.environment}
    if exec_.record.terminal:
        env["TERM"] = _TERM
    if start.env:
        env.update(start.env)
    for name, option in context.options.items():
        env[name] = f"{option} {env.get(name, '')}".rstrip()
    directory = context.directory
    # Expand the home directory, as file calls do.
    if start.cwd == "~" or start.cwd.startswith("~/"):
        directory = context.user.home + start.cwd[1:]
    elif start.cwd:
        directory = posixpath.join(directory, start.cwd)
    argv = keep_variables(start.argv[:], env)
    return protocol.encode_spec(directory, argv, env, context.user.encode())


def _flags(record: ExecRecord, start: sandbox_pb2.ExecStart) -> int:
    flags = protocol.EXEC_USER | (protocol.EXEC_STDIN if record.stdin else 0)
    if record.exec_id == MAIN_ID:
        flags |= protocol.EXEC_CONFIRM
    elif record.helper and record.exec_id.startswith(LISTER):
        flags |= protocol.EXEC_LIST
    if not start.cwd:
        flags |= protocol.EXEC_ANY_DIRECTORY
    if record.detached:
        flags |= protocol.EXEC_OVERWRITE
    if record.terminal:
        flags |= protocol.exec_terminal(start.terminal.rows, start.terminal.columns)
    return flags
