"""The command of an image: its arguments and its stop signal."""

import signal

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import ImageConfig
from prism_agent.sandboxes.execs.start_command import stop_signal, with_image_command
from prism_contract.errors import InvalidArgumentError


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
