"""What the next agent makes of a sandbox without processes."""

from unittest.mock import MagicMock, Mock, patch

from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.reconciler.model import IDLE_TIMEOUT, Desired, Phase
from prism_agent.sandboxes.adopt import AdoptHandler
from prism_agent.storage.record import Record


async def test_a_workspace_keeps_its_disk_if_two_agents_adopt_it_after_a_reboot() -> None:
    spec = pb.SandboxSpec(on_idle=pb.ON_IDLE_STOP, on_node_loss=pb.ON_NODE_LOSS_RESTORE)
    record = Record.unassigned("sb-1", "ada", "namespaces")
    record.wanted = replace(record.wanted, spec=spec.SerializeToString(), desired=Desired.RUNNING)
    record.epoch = record.wanted.epoch
    record.phase = Phase.STOPPING
    record.boot_id = "an earlier boot"
    state = Mock(runtimes={})
    state.add_handle.return_value.running = None
    for _ in range(2):
        await AdoptHandler(state, Mock())._adopt(record)  # noqa: SLF001
        assert record.phase is Phase.STOPPING
        assert record.reason == IDLE_TIMEOUT


async def test_the_commands_of_a_saved_sandbox_do_not_end_with_its_agent() -> None:
    record = Record.unassigned("sb-1", "ada", "gvisor")
    record.phase = Phase.STOPPED
    record.has_memory = True
    state = MagicMock(runtimes={})
    state.add_handle.return_value.running = None
    execs = state.add_handle.return_value.execs
    execs.is_saved = False
    were_saved = []
    execs.mark_ended.side_effect = lambda: were_saved.append(execs.is_saved)
    with patch("prism_agent.sandboxes.adopt.note_memory"):
        await AdoptHandler(state, Mock())._adopt(record)  # noqa: SLF001
    assert were_saved == [True]
