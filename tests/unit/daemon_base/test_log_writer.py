"""Logs whose reader stalls, and the output of helpers."""

import logging
import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_daemon_base import audit, log, log_writer
from prism_daemon_base.helper_log import HelperLog
from prism_daemon_base.log_writer import FileWriter, StreamWriter, lost_lines
from tests.rigs.waiting import WAIT_S, until, wait_for


@pytest.mark.parametrize("kind", ["pipe", "socket", "journal"])
def test_each_line_for_a_stalled_reader_arrives_in_order_or_is_counted(
    kind: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(log_writer, "QUEUE_BYTES_MAX", 50_000)
    monkeypatch.setenv("SYSTEMD_EXEC_PID", str(os.getpid() if kind == "journal" else 0))
    reading, writing = os.pipe() if kind == "pipe" else (it.detach() for it in socket.socketpair())
    lines = [f"{number:5000}\n" for number in range(2000)]
    with open(reading) as reader, open(writing, "wb"):
        writer = StreamWriter(kind, writing)
        # Native code should not wait, but other processes may share a socket and its flags.
        assert os.get_blocking(writing) == (kind == "socket")
        writer.writelines(lines)
        lost = lost_lines.pop(kind)
        writer.start()
        for line in lines[:-lost]:
            assert reader.readline() == line
        wait_for("the warning", lambda: f"{lost} lines of the {kind} were lost" in caplog.text)


@pytest.mark.parametrize("is_pipe", [False, True])
def test_a_burst_of_audit_lines_leaves_nothing_in_memory(
    is_pipe: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StreamWriter, "start", lambda _: None)  # as after SIGKILL
    monkeypatch.setattr(audit, "_READER_TIMEOUT_S", WAIT_S)
    path = tmp_path / "audit"
    command = "sh", "-c", f"sleep 0.05; cat >>{path}"
    with subprocess.Popen(command, stdin=subprocess.PIPE) as reader:
        assert reader.stdin is not None
        calls = audit.AuditLog(f"/dev/fd/{reader.stdin.fileno()}" if is_pipe else str(path))
        with open(calls._writer.fileno(), "wb") as file:  # noqa: SLF001 - the log has no `close`
            assert not os.get_inheritable(file.fileno())
            for _ in range(1000):
                calls.write({"path": "x" * 5000})
    assert path.read_text().count("\n") == 1000


def test_a_slow_reader_that_never_stalls_does_not_set_the_pace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    waits_s: list[float] = []

    def wait_a_tenth(_descriptor: int, timeout_s: float) -> bool:
        waits_s.append(min(timeout_s, 0.1))
        return timeout_s >= 0.1

    monkeypatch.setattr(log_writer, "time", Mock(monotonic=lambda: sum(waits_s)))
    monkeypatch.setattr(log_writer, "atexit", Mock())
    monkeypatch.setattr(log_writer, "_wait_writable", wait_a_tenth)
    reading, writing = socket.socketpair()
    with reading, writing:
        StreamWriter("slow", writing.fileno(), timeout_s=0.25).writelines(["line\n"] * 20)
    assert sum(waits_s) == pytest.approx(0.25)


def test_a_closed_standard_error_is_not_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", None)
    monkeypatch.setattr(sys, "__stderr__", None)
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.INFO))
    log.configure("info", "console", None)
    assert not isinstance(sys.stderr, StreamWriter), "the next open file gets descriptor 2"


def test_lines_for_a_full_disk_are_counted() -> None:
    writer = FileWriter("full", "/dev/full", rotate_bytes=100)
    writer.write("a\nb\n")
    writer.drain(WAIT_S)
    assert lost_lines.pop("full") == 2


def test_rotation_keeps_three_old_files(tmp_path: Path) -> None:
    writer = FileWriter("log", str(tmp_path / "log"), rotate_bytes=2)
    for text in "abcdefghi":
        writer.write(text)
        writer.drain(WAIT_S)
    assert [it.read_text() for it in sorted(tmp_path.iterdir())] == ["i", "gh", "ef", "cd"]


def test_a_private_log_file_stays_private_after_a_rotation(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.touch(0o600)
    writer = FileWriter("log", str(path), rotate_bytes=1)
    for text in "ab":
        writer.write(text)
        writer.drain(WAIT_S)
    assert path.read_text() == "b"
    assert path.stat().st_mode & 0o777 == 0o600


def test_rotation_leaves_a_symbolic_link_in_place(tmp_path: Path) -> None:
    link = tmp_path / "link"  # such as /dev/stdout
    link.symlink_to("log")
    writer = FileWriter("log", str(link), rotate_bytes=1)
    for text in "ab":
        writer.write(text)
        writer.drain(WAIT_S)
    assert link.is_symlink()
    assert link.read_text() == "b"
    assert (tmp_path / "log.1").read_text() == "a"


def test_a_log_file_that_ends_inside_a_line_gets_a_new_line(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_text("cut")
    writer = FileWriter("log", str(path), rotate_bytes=100)
    writer.write("whole\n")
    writer.drain(WAIT_S)
    assert path.read_text() == "cut\nwhole\n"


async def test_a_helper_can_neither_forge_lines_nor_flood_the_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("prism_daemon_base.helper_log._DELAY_S", 0)
    helper = HelperLog("a helper")
    with helper.pipe() as errors:
        os.write(errors, b"a\nforged \x1b[0m")
        await until(lambda: caplog.messages)
    assert caplog.messages == [r"a helper has printed 'a\nforged \x1b[0m'"]
    for _ in range(100):
        with helper.pipe() as errors:
            os.write(errors, b"x" * 4096)
    assert len(caplog.messages) == 10
    assert len(caplog.text) < 22_000


def test_an_audit_line_needs_no_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StreamWriter, "start", Mock(side_effect=RuntimeError))
    audit.AuditLog(str(tmp_path / "audit")).write({})
    assert (tmp_path / "audit").read_text() == "{}\n"
