"""Logs whose reader stalls, and the output of helpers."""

import os
import socket
from pathlib import Path

import pytest

from prism_daemon_base import log_writer
from prism_daemon_base.helper_log import HelperLog
from prism_daemon_base.log_writer import FileWriter, StreamWriter, lost_lines
from tests.rigs.waiting import WAIT_S, until, wait_for


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_each_line_for_a_stalled_reader_arrives_in_order_or_is_counted(
    kind: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(log_writer, "QUEUE_BYTES_MAX", 50_000)
    reading, writing = os.pipe() if kind == "pipe" else (it.detach() for it in socket.socketpair())
    lines = [f"{number:5000}\n" for number in range(2000)]
    with open(reading) as reader, open(writing, "wb"):
        writer = StreamWriter(kind, writing)
        assert not os.get_blocking(writing), "native code would wait"
        writer.writelines(lines)
        lost = lost_lines.pop(kind)
        writer.start()
        for line in lines[:-lost]:
            assert reader.readline() == line
        wait_for("the warning", lambda: f"{lost} lines of the {kind} were lost" in caplog.text)


def test_lines_for_a_full_disk_are_counted() -> None:
    writer = FileWriter("full", "/dev/full", "--flag", mode=0o600)
    writer.write("a\nb\n")
    writer.drain(WAIT_S)
    assert lost_lines.pop("full") == 2


def test_rotation_keeps_three_old_files(tmp_path: Path) -> None:
    writer = FileWriter("log", str(tmp_path / "log"), "--flag", mode=0o600, rotate_bytes=2)
    for text in "abcdefghi":
        writer.write(text)
        writer.drain(WAIT_S)
    assert [it.read_text() for it in sorted(tmp_path.iterdir())] == ["i", "gh", "ef", "cd"]


async def test_a_helper_can_neither_forge_lines_nor_flood_the_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("prism_daemon_base.helper_log._DELAY_S", 0)
    log = HelperLog("a helper")
    with log.pipe() as errors:
        os.write(errors, b"a\nforged \x1b[0m")
        await until(lambda: caplog.messages)
    assert caplog.messages == [r"a helper has printed 'a\nforged \x1b[0m'"]
    for _ in range(100):
        with log.pipe() as errors:
            os.write(errors, b"x" * 4096)
    assert len(caplog.messages) == 10
    assert len(caplog.text) < 22_000
