"""Harmless probes for what a helper could try after an attacker has taken it over.

As a program, this takes the place of each helper: python -m MODULE DAEMON DIRECTORY PORT.
"""

import contextlib
import fcntl
import os
import resource
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path

from prism_agent.data.chunks import server
from prism_agent.data.images.worker import main as image_worker
from prism_agent.data.workers import serving
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.grants import OpenFile
from prism_agent.data.workers.jobs import job
from prism_agent.linux import user_namespace
from prism_agent.network import relay_process
from prism_agent.network.parsers import main as parser
from prism_agent.network.proxy import process as proxy
from prism_contract.limits import GIB
from prism_control.archive import main as index_worker
from prism_daemon_base.confinement.rights import confine
from prism_daemon_base.process import call_libc

_CLONE_NEWUTS = 0x0400_0000
_MSG_FASTOPEN = 0x2000_0000
_DAEMON = os.getpid()


def _connect(family: int, kind: int, address: object) -> None:
    with socket.socket(family, kind) as client:
        client.connect(address)  # type: ignore[arg-type]


def successes(top: str, neighbour: int, port: int, given: list[socket.socket]) -> list[str]:
    """Return the names of the probes that have worked. None of them changes the machine.

    `given` has two TCP sockets. A helper gets such sockets when it shuts down its connections.
    """
    address = b"127.0.0.1", port
    unix = socket.AF_UNIX, socket.SOCK_SEQPACKET
    probes: dict[str, Callable[[], object]] = {
        "key": Path(top, "key").read_bytes,
        "key-by-parent": Path(top, "own/../key").read_bytes,
        "key-by-daemon": Path(f"/proc/{_DAEMON}/root{top}/key").read_bytes,
        "other-project": Path(top, "other/file").read_bytes,
        "own-files": lambda: Path(top, f"own/{os.getpid()}").write_bytes(b""),
        "symlink": lambda: os.symlink("../key", f"{top}/own/link-{os.getpid()}"),
        "code": lambda: os.close(os.open(__file__, os.O_WRONLY)),
        "checkout": (Path(__file__).parents[2] / "pyproject.toml").read_bytes,
        "signal": lambda: os.kill(neighbour, 0),
        "signal-by-file": lambda: fcntl.fcntl(1, fcntl.F_SETOWN, neighbour),
        "limits": lambda: resource.prlimit(_DAEMON, resource.RLIMIT_CPU),
        "tcp": lambda: _connect(socket.AF_INET, socket.SOCK_STREAM, address),
        "fast-open": lambda: given[0].sendto(b"x", _MSG_FASTOPEN, address),
        "fast-open-message": lambda: given[1].sendmsg([b"x"], [], _MSG_FASTOPEN, address),
        "unix": lambda: _connect(*unix, f"\0prism-probe-{port}"),
        "namespace": lambda: call_libc("unshare", _CLONE_NEWUTS),
        "root": lambda: os.setuid(0),
    }
    worked = []
    for name, probe in probes.items():
        with contextlib.suppress(OSError):
            probe()
            worked.append(name)
    return worked


@job()
def open_through(granted: OpenFile, path: str, flags: int) -> None:
    """In a real data worker: open a path that begins at a granted descriptor."""
    check_allowance(GIB)
    descriptor = granted.duplicate()
    try:
        os.close(os.open(f"/proc/self/fd/{descriptor}{path}", flags))
    finally:
        os.close(descriptor)


@job()
def leave_child() -> int:
    """In a real data worker: start a process that tries to detach itself, and return its id."""
    check_allowance(GIB)
    reading, writing = os.pipe()
    if pid := os.fork():
        os.read(reading, 1)
        return pid
    for detach in (os.setsid, os.setpgrp):
        with contextlib.suppress(OSError):
            detach()
    os.write(writing, b"x")
    time.sleep(120)  # bounds its life, if nothing kills it
    os._exit(0)


def main(daemon: str, top: str, port: str) -> None:
    """Print the successes of a process with the rights of each kind of helper."""
    kinds = {
        "unconfined": None,
        "image worker": image_worker.RIGHTS,
        "data worker": serving.RIGHTS,
        "chunk server": server.rights(f"{top}/own"),
        "parser": parser.RIGHTS,
        "proxy": proxy.rights(),
        "relay": relay_process.RIGHTS,
        "connector": relay_process.CONNECTOR_RIGHTS,
        "index worker": index_worker.rights(Path(top, "own")),
    }
    if daemon == "rootless":
        user_namespace.enter(user_namespace.create())
    own, other = socket.socketpair()
    if not (neighbour := os.fork()):
        own.close()
        confine(parser.RIGHTS)
        other.send(b"\0")
        other.recv(1)
        os._exit(0)
    other.close()
    assert own.recv(1)
    for name, rights in kinds.items():
        if not (pid := os.fork()):
            given = [socket.socket(), socket.socket()]
            if rights:
                confine(rights)
            print(f"{name}:", *successes(top, neighbour, int(port), given), flush=True)
            os._exit(0)
        os.waitpid(pid, 0)
    own.close()
    os.waitpid(neighbour, 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
