"""The commands with which the provider for Inspect reads and writes files."""

import os
import subprocess
from pathlib import Path
from unittest.mock import Mock

from tests.rigs.fakes.frameworks import load

FILES = load("inspect_ai/files.py", Mock(), "")


def error_of(command: list[str], path: str) -> object:
    ended = subprocess.run(
        command,
        input="",
        env={"PATH": path},
        capture_output=True,
        text=True,
        timeout=10,
        check=False,
    )
    assert ended.returncode
    return FILES["to_error"](ended.stderr, "file")


def test_a_directory_is_reported_as_one_whatever_head_says(tmp_path: Path) -> None:
    head = tmp_path / "head"
    head.write_text('#!/bin/sh\necho "head: $4: Input/output error" >&2; exit 1\n')  # as BusyBox
    head.chmod(0o755)
    error = error_of(FILES["read_command"](str(tmp_path), 10), str(tmp_path))
    assert isinstance(error, IsADirectoryError)


def test_a_write_to_a_pipe_fails_instead_of_waiting_for_a_reader(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    assert "Invalid argument" in str(error_of(FILES["write_command"](str(pipe)), os.defpath))
