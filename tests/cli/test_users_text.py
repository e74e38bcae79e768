"""Text of users never acts in a terminal, and errors keep their cause."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.docker import start_errors
from prism_cli.image import build as command
from prism_client.aio.building.build import _Build
from tests.cli.runners import Run

CODES = "\x1b]0;title\x07\x1b[2J\x9b"
SHOWN = r"\x1b]0;title\x07\x1b[2J\x9b"


def test_output_of_a_build_stays_text(inline: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def build_image(_: Any, __: Any, ___: Any, options: Any, ____: Any) -> image_pb2.Image:
        options["on_output"](f"\x1b[31mrot\x1b[0m\tü{CODES}\n")
        return image_pb2.Image()

    monkeypatch.setattr(command, "build_image", build_image)
    assert inline("image", "build", ".", "-t", "a:1").stderr.decode() == f"rot\tü{SHOWN}\n"


def test_builder_escapes_the_instructions_for_each_front_end() -> None:
    shown: list[str] = []
    _Build(Mock(), Mock(), {"on_output": shown.append}, {}, Mock()).say(f"RUN {CODES}\r\n")
    assert shown == [f"RUN {SHOWN}\\r\n"]


def test_usage_error_escapes_what_it_quotes(inline: Run, tmp_path: Path) -> None:
    assert SHOWN in inline("create", "-f", str(tmp_path / CODES), status=2).stderr.decode()
    assert SHOWN in inline(f"--{CODES}", status=2).stderr.decode()


def test_docker_clients_learn_why_a_script_cannot_start() -> None:
    start = sandbox_pb2.ExecStart(argv=["run.sh"])
    cause = "(the script has CRLF line ends: save it with LF)"
    report = f"prism: run.sh: No such file or directory {cause}\n".encode()
    assert start_errors.is_report(start, report)
    explained = start_errors.explain_exit(start, "NOT_FOUND", report)
    assert explained == f'exec: "run.sh": no such file or directory {cause}'
