"""The agent adds the system calls that the Python of conda lacks."""

import contextlib
import os
import re
import signal
import socket
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

import prism_agent
from prism_agent.data.workers.parent import Parent
from prism_agent.linux.missing_calls import add_missing_calls

#: Names that the Python of Debian has and that of conda lacks, except those of unusual protocols.
_MISSING = re.compile(
    r"\b(?:os\.(?:MFD_\w+|RWF_\w+|P_PIDFD|copy_file_range|memfd_create|pidfd_open)"
    r"|fcntl\.F_\w*SEAL\w*|mmap\.MADV_FREE|select\.EPOLLEXCLUSIVE|signal\.pidfd_send_signal"
    r"|socket\.(?:IPPROTO_MPTCP|SO_INCOMING_CPU|TCP_NOTSENT_LOWAT))\b(?!`)"
)
#: Those of them that `add_missing_calls` adds.
_ADDED = (
    "os.MFD_CLOEXEC",
    "os.memfd_create",
    "os.copy_file_range",
    "os.pidfd_open",
    "signal.pidfd_send_signal",
)


def test_the_added_calls_work_like_those_of_python(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in _ADDED:
        monkeypatch.delattr(name)
    add_missing_calls()
    with open(os.memfd_create("a"), "r+b", 0) as old, open(os.memfd_create("b"), "r+b", 0) as new:
        old.write(b"abcd")
        assert os.copy_file_range(old.fileno(), new.fileno(), 2, 1, 3) == 2
        assert new.read() == b"\0\0\0bc"
        assert not os.get_inheritable(new.fileno())
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        process = os.pidfd_open(child.pid, 0)  # as asyncio calls it
        signal.pidfd_send_signal(process, signal.SIGKILL)
    assert child.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        signal.pidfd_send_signal(process, signal.SIGKILL)
    os.close(process)


def test_each_program_of_the_agent_adds_the_calls() -> None:
    sources = {path: path.read_text() for path in Path(prism_agent.__file__).parent.rglob("*.py")}
    programs = [path for path, text in sources.items() if '__name__ == "__main__"' in text]
    assert programs
    calls = "add_missing_calls()", "make_workers("  # the second begins with the first
    assert [path for path in programs if not any(it in sources[path] for it in calls)] == []


def test_only_the_agent_uses_missing_names_and_only_those_that_it_adds() -> None:
    root = Path(prism_agent.__file__).parent.parent
    used = {
        (path.relative_to(root).parts[0], name)
        for path in root.glob("prism_*/**/*.py")
        for name in _MISSING.findall(path.read_text())
    }
    assert used == {("prism_agent", name) for name in _ADDED}


def test_workers_start_if_posix_spawn_cannot_start_a_session(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "posix_spawn", Mock(side_effect=NotImplementedError))
    near, far = socket.socketpair()
    with near, contextlib.closing(Parent("prism_agent.network.parsers.main")) as parent:
        with far:
            parent.fork("mark", [far.fileno(), far.fileno()]).close()
        near.sendall(b"POST / HTTP/1.0\r\nContent-Length: 5\r\n\r\nhello")
        assert near.recv(100).endswith(b"hello")
