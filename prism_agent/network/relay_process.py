"""Starts, finds and ends the relay of a sandbox: `relay/relay.c`, which connects it to the network.

A relay and its connector continue to run while no agent does. Each holds a lock on a file in the
sandbox's directory, and the next agent asks the kernel who holds these locks. Blocking.
"""

import contextlib
import fcntl
import functools
import os
import select
import signal
import socket
import struct
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from prism_agent.network import relay_table
from prism_agent.paths import RELAY
from prism_contract.egress import Address
from prism_daemon_base.confinement import calls
from prism_daemon_base.confinement.rights import FIRST_USER, Rights, has_own_users

#: File in a sandbox's directory that the relay locks.
_FILE: Final = "relay"
#: The byte of that file that the relay locks.
_RELAY_BYTE: Final = 0
#: The byte that its connector locks.
_CONNECTOR_BYTE: Final = 1
#: The struct flock of fcntl(2): type, whence, start, length, process id.
_FLOCK: Final = struct.Struct("hhqqi4x")
#: The struct proxy of `relay/connector.h`.
_PROXY: Final = struct.Struct("!16sHH")
#: It is an error if a killed relay has not ended after this time.
_KILL_TIMEOUT_S: Final = 10.0
#: The number of small port ranges that are reserved for projects, as in `relay/routes.c`.
_PORT_RESERVES: Final = 16
#: The socket option with which the connector chooses its ports.
_IP_LOCAL_PORT_RANGE: Final = 51
#: The relay applies these in C. It can open no file or socket, and can name no destination.
RIGHTS: Final = Rights((*calls.CONNECTED_SOCKETS, *calls.WAITING, *calls.named("dup2 dup3")))
#: The connector can open no file, and only outgoing connections of TCP and UDP.
CONNECTOR_RIGHTS: Final = Rights(
    (
        *calls.named("connect dup2 dup3 recvfrom sendmsg sendto"),
        *calls.new_sockets(socket.AF_INET, socket.SOCK_STREAM),
        *calls.new_sockets(socket.AF_INET, socket.SOCK_DGRAM),
        *calls.new_sockets(socket.AF_INET6, socket.SOCK_STREAM),
        *calls.new_sockets(socket.AF_INET6, socket.SOCK_DGRAM),
        *calls.with_arguments("setsockopt", 1, socket.IPPROTO_IP, _IP_LOCAL_PORT_RANGE),
    )
)


@functools.cache
def _encoded_rights() -> bytes:
    """Return the `rights` of `relay/relay.c`."""
    first_user = FIRST_USER if has_own_users() else 0
    filters = [calls.build_filter(it.calls) for it in (RIGHTS, CONNECTOR_RIGHTS)]
    lengths = [len(it) // calls.INSTRUCTION_BYTES for it in filters]
    return struct.pack("=IHH", first_user, *lengths) + b"".join(filters)


def choose_port_reserve(project: str, taken: Mapping[str, int]) -> int:
    """Return the index of a project's reserved port range.

    The project uses this range when the common ports are used up.

    Args:
        project: The project.
        taken: The index for each project that has relays now.
    """
    return taken.get(project, min(range(_PORT_RESERVES), key=[*taken.values()].count))


def start(directory: Path, descriptors: Sequence[int], port_reserve: int) -> None:
    """Start the relay of a sandbox, and wait until it forwards packets.

    Must run in the node's network namespace.

    Args:
        directory: Directory of the sandbox, with an empty table (`relay_table.reset`).
        descriptors: The result of `namespace.configure`.
        port_reserve: The result of `choose_port_reserve`.

    Raises:
        OSError: The relay cannot be started.
    """
    files = [str(directory / it) for it in (_FILE, relay_table.FILE, relay_table.RULES_FILE)]
    # This call returns when the relay closes its output. The relay does not block before that.
    result = subprocess.run(  # noqa: S603
        [str(RELAY), *files, str(port_reserve), *map(str, descriptors)],
        input=_encoded_rights(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        pass_fds=descriptors,
        start_new_session=True,
        cwd="/",
        env={},
        check=False,
    )
    if result.stdout != b"ready\n":
        reason = result.stdout.decode(errors="replace").strip()
        raise OSError(0, f"the relay did not start: {reason or 'it ended'}")


def set_proxy(directory: Path, address: Address, port: int, *, for_https: bool) -> bool:
    """Tell a relay where connections with `TUNNEL_BIT` go. Return False if it ignores that bit."""
    with (directory / _FILE).open("r+b", buffering=0) as file:
        if has_entries := bool(file.read(1)):
            entry = _PROXY.pack(address.packed, port, address.version == 6)
            os.pwrite(file.fileno(), entry, _PROXY.size if for_https else 0)
    return has_entries


def is_running(directory: Path) -> bool:
    """Return whether the relay of a sandbox runs."""
    return _find_pid(directory, _RELAY_BYTE) != 0


def has_processes(directory: Path) -> bool:
    """Return whether the relay of a sandbox or its connector runs."""
    return is_running(directory) or _find_pid(directory, _CONNECTOR_BYTE) != 0


def enter(directory: Path, procs_files: Sequence[str]) -> None:
    """Move a relay and its connector into cgroups, given by their files for process ids.

    Raises:
        OSError: A cgroup does not accept the process.
    """
    for byte in (_RELAY_BYTE, _CONNECTOR_BYTE):
        pid = _find_pid(directory, byte)
        for path in procs_files if pid else ():
            Path(path).write_text(str(pid), encoding="ascii")


def end(directory: Path) -> None:
    """End the relay of a sandbox, if it runs. All connections of the sandbox end.

    Raises:
        OSError: The process did not end in time.
    """
    with contextlib.ExitStack() as stack:
        # Open both first: each ends with the other, and loses its lock before it has ended.
        processes = [_open_process(directory, it, stack) for it in (_RELAY_BYTE, _CONNECTOR_BYTE)]
        for process in processes:
            if process is not None:
                _kill(process)
    (directory / _FILE).unlink(missing_ok=True)


def _find_pid(directory: Path, byte: int) -> int:
    """Return the id of the process that locks a byte; 0 if none runs."""
    try:
        lock = os.open(directory / _FILE, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        return 0
    try:
        wanted = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, 1, 0)
        kind, _, _, _, pid = _FLOCK.unpack(fcntl.fcntl(lock, fcntl.F_GETLK, wanted))
    finally:
        os.close(lock)
    return 0 if kind == fcntl.F_UNLCK else int(pid)


def _open_process(directory: Path, byte: int, stack: contextlib.ExitStack) -> int | None:
    """Return a pidfd of the process that locks a byte, if there is one."""
    if not (pid := _find_pid(directory, byte)):
        return None
    try:
        process = os.pidfd_open(pid)
    except ProcessLookupError:
        return None
    stack.callback(os.close, process)
    # If the process had ended before it was opened, another one may have its id now.
    return process if _find_pid(directory, byte) == pid else None


def _kill(process: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        signal.pidfd_send_signal(process, signal.SIGKILL)
    poll = select.poll()  # `select.select` fails for descriptors from 1024 on
    poll.register(process, select.POLLIN)
    if not poll.poll(_KILL_TIMEOUT_S * 1000):
        raise OSError(0, "the relay of a sandbox does not end")
