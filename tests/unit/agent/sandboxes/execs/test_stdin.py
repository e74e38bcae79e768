"""The pipe for the standard input of an exec."""

import fcntl
import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.runtime.namespaces.guest import DescriptorChannel
from prism_agent.runtime.vm.guest import _BridgeChannel
from prism_agent.sandboxes.execs.control import ExecControl
from prism_agent.sandboxes.execs.stdin import ExecInput
from prism_contract.limits import MIB


@pytest.mark.parametrize(("channel", "grows"), [(DescriptorChannel, True), (_BridgeChannel, False)])
async def test_much_input_enlarges_the_pipe_except_for_a_machine(
    channel: type[DescriptorChannel], grows: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    control = ExecControl(disconnect_grace_s=1)
    monkeypatch.setattr(control, "_channel", channel(Path("control")))
    resize = Mock()
    monkeypatch.setattr(fcntl, "fcntl", resize)
    with closing(ExecInput()) as stdin:
        stdin.set_descriptor(os.open(os.devnull, os.O_WRONLY))
        await control.write_stdin(Mock(input=stdin), b"little")
        assert not resize.called
        await control.write_stdin(Mock(input=stdin), bytes(MIB))
    assert resize.called == grows
