"""Names the programs of a sandbox that its next start would not bring back.

These are its running execs, and the orphans that ended execs have left. Only orphans cost anything
to find, and the supervisor says with each exit status whether there are any.
"""

import asyncio
import contextlib
import re
import shlex
from collections.abc import Callable
from typing import Final, NamedTuple

from prism_agent.guest.supervisor.protocol import LIST_ARGV_BYTES, RING_BYTES_MIN, State
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.execs.exec import truncate_argv
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.execs.start_command import MAIN_ID
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.texts import Redactor, last_output
from prism_contract.errors import PrismError
from prism_daemon_base.programs import MORE, limit_programs

#: A list takes a millisecond, unless the programs hinder it. The next command waits for it.
_LIST_S: Final = 5.0
#: The time that a forked shell gets to execute its program, as after `server &`.
_EXECUTE_S: Final = 0.01
#: More orphans than this do not fit into a list of programs anyway.
_ORPHANS_MAX: Final = 64
#: Shorter values of environment variables also occur by chance.
_VALUE_LENGTH_MIN: Final = 8
_LINE: Final = re.compile(rb"^(\d{1,9}) (\d{1,9}) (\d{1,9}) ((?:[0-9a-f]{2})*+)$", re.MULTILINE)
_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "zsh"})


class _Process(NamedTuple):
    pid: int
    parent: int
    session: int
    argv: list[str]


async def find_programs(handle: SandboxHandle, redact: Callable[[str], str] | None) -> list[str]:
    """Return the commands of the programs. After a pause or a stop, those from before it.

    Args:
        handle: The sandbox.
        redact: Removes secrets from a text. Without it, arguments that may have any are left out.
    """
    if (execs := handle.execs_or_none) is None:
        return []
    if handle.record.phase is Phase.READY:
        await update_orphans(handle)
    records = (it.record for it in execs.last_running())
    commands = [it.argv for it in records if not it.helper and it.exec_id != MAIN_ID]
    if not (commands := [*commands, *handle.orphans]):
        return []
    commands = [truncate_argv(it, LIST_ARGV_BYTES) for it in commands[:_ORPHANS_MAX]]
    if redact is None and handle.spec.secrets:
        commands = [" ".join(it).split()[:1] for it in commands]
    variables = Redactor()  # a shell has expanded them, and viewers must not see their values
    variables.learn([it for it in handle.spec.env.values() if len(it) >= _VALUE_LENGTH_MIN])
    unique = {_format(it, str): it for it in commands}.values()
    texts = (_format(it, lambda text: variables.text((redact or str)(text))) for it in unique)
    return [*await asyncio.to_thread(limit_programs, texts)]  # large secrets take long


def _is_script(argv: list[str]) -> bool:
    return len(argv) > 2 and argv[0].rpartition("/")[2] in _SHELLS and argv[1] in ("-c", "-lc")


def _format(argv: list[str], redact: Callable[[str], str]) -> str:
    if len(argv) == 1 or (len(argv) == 3 and _is_script(argv)):
        return redact(argv[-1])
    hidden = redact(text := " ".join(argv))  # a shell can split a value into arguments
    return shlex.join(argv) if hidden == text else hidden


async def update_orphans(handle: SandboxHandle) -> None:
    """Set `handle.orphans`. The sandbox must not be frozen."""
    if (execs := handle.execs_or_none) is None or not execs.has_orphans:
        handle.orphans = ()
        return
    processes, is_complete = await _list_processes(execs)
    found = _orphans(handle, processes)
    if any(_is_script(it) and it not in handle.orphans for it in found):
        await asyncio.sleep(_EXECUTE_S)
        processes, is_complete = await _list_processes(execs)
        found = _orphans(handle, processes)
    if not is_complete:
        found = [*(it for it in found or handle.orphans if it != [MORE]), [MORE]]
    handle.orphans = tuple(found)


async def find_sessions(execs: ExecManager) -> tuple[int, ...]:
    """Return the sessions of all orphans."""
    processes = (await _list_processes(execs))[0]
    return tuple({it.session for it in processes if it.parent <= 1})[:_ORPHANS_MAX]


def _orphans(handle: SandboxHandle, processes: list[_Process]) -> list[list[str]]:
    """Return the first process of each tree that belongs to no running exec or start command."""
    known = {it.pid for it in handle.execs.last_running() if it.refresh()}
    known.update(handle.record.start_sessions)
    children: dict[int, list[_Process]] = {}
    for each in processes:
        children.setdefault(max(1, each.parent), []).append(each)
    found, queue = [], [it for it in children.pop(1, ()) if it.session not in known]
    for each in queue:
        # A subshell has the text of the whole command, so its children say more.
        if _is_script(each.argv) and each.pid in children:
            queue += children.pop(each.pid)
        else:
            found.append(each.argv)
    return found[:_ORPHANS_MAX]


async def _list_processes(execs: ExecManager) -> tuple[list[_Process], bool]:
    """Return the processes that the sandbox claims to have, and whether these are all."""
    with contextlib.suppress(PrismError, OSError):  # includes TimeoutError
        lister = execs.start_lister()
        try:
            async with asyncio.timeout(_LIST_S):
                while lister.running and not lister.not_received:
                    await lister.changed.wait()
            data, is_whole = await asyncio.to_thread(
                last_output, lister, Redactor(), RING_BYTES_MIN
            )
        finally:
            execs.discard(lister)
        header = lister.header
        is_whole &= bool(header and header.state is State.DRAINED and not header.exit_code)
        return [_parse(*it) for it in _LINE.findall(data)], is_whole
    return [], False


def _parse(pid: bytes, parent: bytes, session: bytes, digits: bytes) -> _Process:
    data = bytes.fromhex(digits.decode())[:LIST_ARGV_BYTES]
    is_cut = len(data) == LIST_ARGV_BYTES and not data.endswith(b"\0\0")
    text = data.rstrip(b"\0").decode(errors="ignore") + MORE * is_cut
    return _Process(int(pid), int(parent), int(session), text.split("\0"))
