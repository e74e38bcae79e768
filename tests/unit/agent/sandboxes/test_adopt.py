"""What the next agent makes of a workspace that `prism-agent --stop` has ended."""

from unittest.mock import Mock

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
