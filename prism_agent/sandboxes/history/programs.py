"""Names the programs of a sandbox that its next start would not bring back.

These are its running execs, and the orphans that ended execs have left. Only orphans cost anything
to find, and the supervisor says with each exit status whether there are any. It does the
same for System V IPC and for new files in /dev, and the list of processes names those too.

A turn also lists the programs that an agent has started, so it always costs a list of processes.

Only a running sandbox can be asked. So the lists are also updated before a pause and before a stop.

Invariant: the lists of a step were begun after its call had ended, or they end with `MORE`.

A list has up to 16 shortened commands, without their children. It leaves out the start command, and
the daemons that this has started before its check passed, unless the command was set in a running
sandbox. Orphans have no arguments if the agent may not know all values of `env` to mask: beyond 128
values or 65,536 characters, and after its restart.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.files.base import FileAccess
from prism_agent.guest.supervisor.protocol import LIST_ARGV_BYTES, RING_BYTES_MIN, State
from prism_agent.limits import HIDDEN_VALUE_LENGTH_MIN
from prism_agent.reconciler.model import Phase
from prism_agent.runtime.base import Runtime
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.execs.start_command import MAIN_ID, main_argv
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.appender import PendingStep, StepAppender
from prism_agent.sandboxes.history.texts import Programs, is_script, program_name, read_output
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.writable_mounts import all_mounts
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.keep_alive import only_keeps_alive
from prism_contract.names import SECRETS_DIRECTORY
from prism_contract.numerals import parse_integer
from prism_contract.threads import run_in_thread
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.programs import MORE

#: A list takes a millisecond, unless the programs hinder it. The next command waits for it.
_LIST_S: Final = 5.0
#: Timeout for the list of /dev/shm. It is long, because a recovery without that list fails a call.
_MEMORY_LIST_S: Final = 30.0
#: The time that a forked shell gets to execute its program, as after `server &`.
_EXECUTE_S: Final = 0.01
#: More different programs than this do not fit into a list of programs anyway.
_ORPHANS_MAX: Final = 64
#: The directory whose files are in memory.
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108
_LINE: Final = re.compile(rb"^(\d{1,9}) (\d{1,9}) (\d{1,9}) ((?:[0-9a-f]{2})*+)$", re.MULTILINE)
_OBJECT_LINE: Final = re.compile(rb"^object ((?:[0-9a-f]{2}){1,300}+)$", re.MULTILINE)


class _Process(NamedTuple):
    pid: int
    parent: int
    session: int
    argv: list[str]


class Agents:
    """Tells agents from the programs that they have started.

    The agent is the processes that a command has at its first turn. If an earlier prism-agent has
    started the command, they are unknown, and all its processes count as other programs.
    """

    def __init__(self) -> None:
        #: The process ids of the agent by the id of its exec; None before its first turn.
        self._pids: dict[str, set[int] | None] = {}

    def add(self, exec_: Exec) -> None:
        """Note the start of an exec."""
        self._pids[exec_.record.exec_id] = None

    def remove(self, exec_: Exec) -> None:
        """Note the end of an exec."""
        self._pids.pop(exec_.record.exec_id, None)

    def end_turn(self, commands: list[Exec]) -> None:
        """Note a turn of these commands. If a first turn has no list, the agent stays unknown."""
        for each in commands:
            if self._pids.get(each.record.exec_id) is None:
                self.remove(each)

    def others(self, exec_: Exec, processes: list[_Process]) -> list[list[str]]:
        """Return the first process of each tree that a command has started since its first turn."""
        exec_id = exec_.record.exec_id
        children = _by_parent(processes)
        own = [it for it in children.pop(1, ()) if exec_.pid in (it.pid, it.session)]
        for each in own:
            own += children.pop(each.pid, ())
        pids = {it.pid for it in own}
        known = self._pids.get(exec_id, set())
        # The id of a process that has ended can be used again.
        agent = pids if known is None else pids & known
        if exec_id in self._pids:
            self._pids[exec_id] = agent
        others = pids - agent
        first = [it for it in own if it.pid in others and it.parent not in others]
        return _name_trees(first, _by_parent(own))


class LossLister:
    """Gives the steps of one sandbox their lists of programs, and of objects in memory."""

    def __init__(self, handle: SandboxHandle, state: AgentState) -> None:
        self._handle = handle
        self._state = state
        self.agents = Agents()
        #: In a restorable sandbox: the monotonic time of the last turn or command with a result.
        self.changed_s = 0.0
        #: Whether the last start has resumed saved programs.
        self.is_resumed = False

    async def update(self, appender: StepAppender, steps: Sequence[PendingStep]) -> None:
        """Set the lists with which an appender stores these steps."""
        spec = self._handle.spec  # an update can change it
        if not spec.HasField("start_command") or spec.start_command.stateless:
            appender.has_start_command = False
        elif argv := self._start_command():
            appender.has_start_command = not only_keeps_alive(argv)
        if steps[-1].step.kind == history_pb2.STEP_KIND_START:
            # A resumed machine cannot list its programs yet, so a recovery must assume some.
            appender.programs = Programs(orphans=[[MORE]] if self.is_resumed else ())
            appender.memory_files = []
            return
        changed_s = self.changed_s
        runtimes = self._state.runtimes
        has_turn = any(it.step.kind == history_pb2.STEP_KIND_TURN for it in steps)
        appender.programs = await find_programs(self._handle, self.agents if has_turn else None)
        appender.memory_files = await find_memory_files(self._handle, runtimes, changed_s)

    def _start_command(self) -> list[str]:
        """Return the start command, also after the sandbox has ended; empty if it is unknown."""
        if (running := self._handle.running) is not None:
            return main_argv(self._handle.spec, running.config)
        main = self._handle.execs.find(MAIN_ID)
        return [] if main is None else main.record.argv


def _commands(execs: ExecManager) -> list[Exec]:
    return [
        it for it in execs.last_running() if not it.record.helper and it.record.exec_id != MAIN_ID
    ]


def _agent_commands(execs: ExecManager) -> list[Exec]:
    """Return the commands that may have sent a request: if possible, those in the foreground."""
    commands = _commands(execs)
    return [it for it in commands if not (it.record.detached or it.record.restarts)] or commands


async def find_programs(handle: SandboxHandle, agents: Agents | None = None) -> Programs:
    """Return the programs of a sandbox. After a pause or a stop, those from before it.

    Args:
        handle: The sandbox.
        agents: For a turn. The result then has what agents have started, and not the agent itself.
    """
    if (execs := handle.execs_or_none) is None:
        return Programs()
    if handle.record.phase is Phase.READY:
        await _update_orphans(handle, agents)
    elif (agents or execs.orphaned_s > handle.orphans_listed_s) and [MORE] not in handle.orphans:
        handle.orphans = (*handle.orphans, [MORE])
    senders: list[Exec] = []
    if agents is not None:
        senders = _agent_commands(execs)
        agents.end_turn(senders)
    # If several commands may have sent the request, none of them counts as the agent.
    commands = [it.record.argv for it in _commands(execs) if senders != [it]]
    orphans = [program_name(it) if execs.variables is None else it for it in handle.orphans]
    commands += orphans
    if not commands:
        return Programs()
    variables = [it for it in handle.spec.env.values() if len(it) >= HIDDEN_VALUE_LENGTH_MIN]
    return Programs(_limit(commands), [*variables, *(execs.variables or ())], orphans)


async def find_memory_files(
    handle: SandboxHandle, runtimes: Mapping[str, Runtime], changed_s: float
) -> list[str]:
    """Return the objects in memory, which a call may have changed up to this monotonic time.

    Each is a path or a description. Call `find_programs` first, because it lists some of them.
    """
    if handle.record.phase is Phase.READY or changed_s > handle.memory_files_listed_s:
        await _update_memory_files(handle, runtimes)
    found = [*handle.memory_objects, *handle.memory_files]
    if changed_s > handle.memory_files_listed_s and MORE not in found:
        found.append(MORE)
    return found


async def has_only_files(handle: SandboxHandle, runtimes: Mapping[str, Runtime]) -> bool:
    """Return whether a running sandbox has no program and no object in memory. False if unknown.

    A start command that only keeps the sandbox alive does not count, because each start runs it.
    """
    if handle.record.phase is not Phase.READY:
        return False
    processes, objects, is_complete = await _list_processes(handle.execs)
    sessions = handle.record.start_sessions
    has_programs = any(
        not (it.session in sessions and only_keeps_alive(it.argv)) for it in processes
    )
    if has_programs or objects or not is_complete:
        return False
    return await _list_shared_memory(handle, runtimes) == []


async def update_losses(handle: SandboxHandle, runtimes: Mapping[str, Runtime]) -> None:
    """List what the end of a sandbox's processes would lose. The sandbox must not be frozen."""
    await _update_orphans(handle)
    await _update_memory_files(handle, runtimes)


async def _update_memory_files(handle: SandboxHandle, runtimes: Mapping[str, Runtime]) -> None:
    """Set `handle.memory_files` of a restorable sandbox. After a failure, the old list stays."""
    if handle.spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE:
        began_s = time.monotonic()
        names = await _list_memory_files(handle, runtimes)
        if names is not None and began_s >= handle.memory_files_listed_s:
            handle.memory_files = tuple(names)
            handle.memory_files_listed_s = began_s


async def _list_memory_files(
    handle: SandboxHandle, runtimes: Mapping[str, Runtime]
) -> list[str] | None:
    """Return some paths in /dev/shm and in each tmpfs, which no step has. None if unknown."""
    shared = await _list_shared_memory(handle, runtimes)
    if shared is None or handle.running is None:
        return None
    names = [f"{_SHARED_MEMORY}/{name}" for name in shared]
    mount_points = [it.path for it in all_mounts(handle.spec, handle.running.config.volumes)]
    mount_points += (it.path for it in handle.spec.tmpfs)
    if any(use.path for use in handle.spec.secrets):
        mount_points.append(SECRETS_DIRECTORY)
    for tmpfs in handle.spec.tmpfs:
        if (found := await _list_names(handle, tmpfs.path)) is None:
            return None
        paths = (f"{tmpfs.path}/{name}" for name in found)
        names += (path for path in paths if path not in mount_points)
    return names[:_ORPHANS_MAX]


async def _list_shared_memory(
    handle: SandboxHandle, runtimes: Mapping[str, Runtime]
) -> list[str] | None:
    if handle.running is None:
        return None
    capabilities = runtimes[handle.record.runtime].capabilities
    if Capability.OWN_KERNEL in capabilities and handle.record.phase is Phase.PAUSED:
        return None  # only that kernel has the files, and it is frozen
    if Capability.PROGRAMS in capabilities and Capability.SPECIAL_FILES not in capabilities:
        data, is_whole = await _run_lister(handle.execs, _MEMORY_LIST_S, _SHARED_MEMORY)
        return data.decode(errors="replace").split("\0")[:-1][:_ORPHANS_MAX] if is_whole else None
    return await _list_names(handle, _SHARED_MEMORY)


async def _list_names(handle: SandboxHandle, directory: str) -> list[str] | None:
    if handle.running is None:
        return None
    try:
        files = handle.running.guest.open_files(FileAccess())
        try:
            async with asyncio.timeout(_MEMORY_LIST_S):
                found = await files.list_directory(directory, False)
        finally:
            files.end()
    except NotFoundError:
        return []
    except (PrismError, OSError):  # includes TimeoutError
        return None
    return [it.path.rpartition("/")[2] for it in found.files]


async def _update_orphans(handle: SandboxHandle, agents: Agents | None = None) -> None:
    """Set `handle.orphans` and `handle.memory_objects`. The sandbox must not be frozen."""
    began_s = time.monotonic()
    if (execs := handle.execs_or_none) is None or not (execs.has_orphans or agents):
        handle.orphans = ()
        handle.memory_objects = ()
        handle.orphans_listed_s = began_s
        return
    processes, objects, is_complete = await _list_processes(execs)
    found = _orphans(handle, processes, agents)
    if any(is_script(it) and it not in handle.orphans for it in found):
        await asyncio.sleep(_EXECUTE_S)
        processes, objects, is_complete = await _list_processes(execs)
        found = _orphans(handle, processes, agents)
    if not is_complete:
        found = [*(it for it in found or handle.orphans if it != [MORE]), [MORE]]
    handle.orphans = tuple(found)
    handle.memory_objects = objects
    handle.orphans_listed_s = began_s


async def find_sessions(execs: ExecManager) -> tuple[int, ...]:
    """Return the sessions of all orphans."""
    processes = (await _list_processes(execs))[0]
    return tuple({it.session for it in processes if it.parent <= 1})[:_ORPHANS_MAX]


async def find_session(execs: ExecManager, session: int) -> list[int]:
    """Return the ids of the processes of a session."""
    return [it.pid for it in (await _list_processes(execs))[0] if it.session == session]


def _orphans(
    handle: SandboxHandle, processes: list[_Process], agents: Agents | None = None
) -> list[list[str]]:
    """Return the first process of each tree that belongs to no running exec or start command.

    With `agents`, also those that agents have started.
    """
    known = {it.pid for it in handle.execs.last_running() if it.refresh()}
    known.update(handle.record.start_sessions)
    children = _by_parent(processes)
    found = _name_trees([it for it in children.pop(1, ()) if it.session not in known], children)
    if agents is not None:
        for each in _agent_commands(handle.execs):
            found += agents.others(each, processes)
    return _limit(found)


def _by_parent(processes: list[_Process]) -> dict[int, list[_Process]]:
    children: dict[int, list[_Process]] = {}
    for each in processes:
        children.setdefault(max(1, each.parent), []).append(each)
    return children


def _name_trees(queue: list[_Process], children: dict[int, list[_Process]]) -> list[list[str]]:
    """Return the commands for the first processes of some trees. Changes both arguments."""
    found = []
    for each in queue:
        # A subshell has the text of the whole command, so its children say more.
        if is_script(each.argv) and each.pid in children:
            queue += children.pop(each.pid)
        else:
            found.append(each.argv)
    return found


def _limit(commands: list[list[str]]) -> list[list[str]]:
    """Remove duplicates, and replace the commands that exceed the limit with `MORE`."""
    unique = [*{tuple(it): it for it in commands}.values()]
    return unique if len(unique) <= _ORPHANS_MAX else [*unique[:_ORPHANS_MAX], [MORE]]


async def _list_processes(execs: ExecManager) -> tuple[list[_Process], tuple[str, ...], bool]:
    """Return the processes and objects that a sandbox claims to have, and whether these are all."""
    data, is_whole = await _run_lister(execs, _LIST_S)
    names = _OBJECT_LINE.findall(data)[:_ORPHANS_MAX]
    objects = tuple(bytes.fromhex(it.decode()).decode(errors="replace") for it in names)
    return [_parse(*it) for it in _LINE.findall(data)], objects, is_whole


async def _run_lister(execs: ExecManager, timeout_s: float, *arguments: str) -> tuple[bytes, bool]:
    """Return the output of `ExecManager.start_lister`, and whether it is complete."""
    with contextlib.suppress(PrismError, OSError):  # includes TimeoutError
        lister = execs.start_lister(*arguments)
        try:
            async with asyncio.timeout(timeout_s):
                while _is_listing(lister):
                    await lister.changed.wait()
            data, is_whole = await run_in_thread(read_output, lister, RING_BYTES_MIN)
        finally:
            execs.discard(lister)
        header = lister.header
        is_whole &= bool(header and header.state is State.DRAINED and not header.exit_code)
        return data[-RING_BYTES_MIN:], is_whole and len(data) <= RING_BYTES_MIN
    return b"", False


def _is_listing(lister: Exec) -> bool:
    """Return whether a lister runs, or a part of its output is still on the way to the ring."""
    if lister.header is not None and lister.header.state is State.EXITED:
        return not lister.removed_by_supervisor  # it also is when its sandbox has ended
    return lister.running and not lister.not_received


def _parse(pid: bytes, parent: bytes, session: bytes, digits: bytes) -> _Process:
    data = bytes.fromhex(digits.decode())[:LIST_ARGV_BYTES]
    is_cut = len(data) == LIST_ARGV_BYTES and not data.endswith(b"\0\0")
    text = data.rstrip(b"\0").decode(errors="ignore") + (MORE if is_cut else "")
    return _Process(
        parse_integer(pid), parse_integer(parent), parse_integer(session), text.split("\0")
    )
