"""The command of an image: its arguments and its stop signal."""

import json
import signal
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import ImageConfig
from prism_agent.data.images.manifests import parse_config
from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.sandboxes import start_command
from prism_agent.sandboxes.execs.start_command import main_request, stop_signal, with_image_command
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.storage.record import Record
from prism_contract.errors import InvalidArgumentError, NotFoundError


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("", signal.SIGTERM), ("SIGQUIT", signal.SIGQUIT), ("int", signal.SIGINT), ("9", 9),
        ("SIGRTMIN+3", signal.SIGRTMIN + 3), ("SIGRTMIN+99", signal.SIGTERM),
        ("SIGRTMIN", signal.SIGRTMIN), ("0", signal.SIGTERM), ("99", signal.SIGTERM),
        ("nonsense", signal.SIGTERM), ("RTMAX-2", signal.SIGRTMAX - 2),
    ],
)  # fmt: skip
def test_stop_signal_is_a_name_or_a_number(text: str, number: int) -> None:
    assert stop_signal(ImageConfig(stop_signal=text)) == number


def test_an_exec_can_run_the_command_of_the_image() -> None:
    config = ImageConfig(entrypoint=("python3",), command=("-i",))
    start = sandbox_pb2.ExecStart(image_command=True, cwd="/tmp")
    assert with_image_command(start, "app", config).argv == ["python3", "-i"]
    assert not start.argv, "a repeated request must have the same digest"
    with pytest.raises(InvalidArgumentError, match="image host has no command"):
        with_image_command(start, "", ImageConfig())


async def test_a_command_on_demand_runs_again_after_a_reboot_of_its_node(tmp_path: Path) -> None:
    start_main = AsyncMock(return_value=Mock(header=None))
    execs = Mock(start_main=start_main, get=Mock(side_effect=NotFoundError("no exec")))
    spec = sandbox_pb2.SandboxSpec(start_command=sandbox_pb2.StartCommand(on_demand=True))
    record = Record(WantedSandbox("sb-1", 1, Desired.RUNNING), Phase.STARTING, 1)
    handle = SandboxHandle(record, spec, lambda _: execs)
    await start_command.start(handle, tmp_path)
    assert not start_main.called
    await start_command.run(handle)
    execs.get.side_effect = None  # the exec stays in the table, and a reboot keeps the epoch
    await start_command.start(handle, tmp_path)
    assert start_main.call_count == 2


def test_an_entrypoint_of_one_empty_string_is_none() -> None:
    file = {
        "config": {"Entrypoint": [""], "Cmd": ["serve"]},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:" + "0" * 64]},
    }
    config = parse_config("app", json.dumps(file).encode()).settings
    assert main_request(sandbox_pb2.SandboxSpec(), config).argv == ["serve"]
