"""The agent adds the system calls that the Python of conda lacks."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

import prism_agent
from prism_agent.linux.missing_calls import add_missing_calls


def test_the_added_calls_work_like_those_of_python(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MFD_CLOEXEC", "memfd_create", "copy_file_range", "pidfd_open"):
        monkeypatch.delattr(os, name)
    monkeypatch.delattr(signal, "pidfd_send_signal")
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
