"""Calls that a control node passes on to the agent of a sandbox, also with an old state."""

from unittest.mock import Mock

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import NoLeaderError, PermissionDeniedError, WrongStateError
from prism_control.api.sandboxes.data_path import DataPath
from prism_control.calls.shared_channels import start_call
from prism_control.state.commands import FULL_UPDATE_VERSION, RaiseVersion
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.specs import Egress
from prism_daemon_base import caller
from tests.rigs.leader import CALL, Leader


def leader_with(state: SandboxState) -> Leader:
    """Return a control node with the sandbox `web`, whose agent answers with its id."""
    leader = Leader()
    leader.create_in_state(state, name="web")
    leader.agents["KillExec"] = lambda _, request: request.sandbox
    return leader


async def reach(leader: Leader, reference: str) -> str:
    return await leader.sandboxes.KillExec(pb.KillExecRequest(sandbox=reference), CALL)


def test_control_nodes_serve_each_method_for_sandboxes_that_agents_have() -> None:
    methods = agent_pb2.DESCRIPTOR.services_by_name["AgentService"].methods_by_name
    assert not [name for name in methods if name not in vars(DataPath)]


async def test_a_name_needs_the_latest_state() -> None:
    leader = leader_with(SandboxState.READY)
    assert await reach(leader, "web") == "s1"
    leader.read_barrier.side_effect = lambda: leader.report(ObservedState.STOPPED)
    with pytest.raises(WrongStateError, match="is STOPPED"):
        await reach(leader, "web")


@pytest.mark.parametrize("state", [SandboxState.READY, SandboxState.STARTING])
async def test_an_id_needs_no_leader_if_the_sandbox_runs(state: SandboxState) -> None:
    leader = leader_with(state)
    leader.read_barrier.side_effect = TimeoutError
    leader.agents["MeasureSandboxes"] = lambda *_: pb.MeasureSandboxesResponse(usages=[{}])
    assert await reach(leader, "s1") == "s1"
    with pytest.raises(NoLeaderError, match="use the id of the sandbox"):
        await reach(leader, "web")


async def test_ticket_for_a_port_opens_nothing_else() -> None:
    caller.identity.set(caller.Caller("web", only_port=("s1", 80)))
    for sandbox in ("s1", "missing"):  # it does not even tell which sandboxes exist
        with pytest.raises(PermissionDeniedError):
            await reach(leader_with(SandboxState.READY), sandbox)


def test_a_call_whose_end_grpc_reports_twice_is_released_once() -> None:
    call = start_call(Mock(), None, Mock)
    [on_end] = call.add_done_callback.call_args.args
    on_end(call)
    on_end(call)


async def test_the_removal_of_a_start_command_is_in_force_when_the_update_returns() -> None:
    leader = Leader()
    old = pb.SandboxSpec(start_command={"args": ["old"]})
    leader.create_in_state(SandboxState.READY, for_agent=old.SerializeToString())
    leader.run(RaiseVersion(FULL_UPDATE_VERSION))
    spec = (await leader.sandboxes.GetSandbox(pb.GetSandboxRequest(sandbox="s1"), CALL)).spec
    applied = (old, None, pb.SandboxSpec())
    answers = [pb.SandboxUsage(network=spec.network, settings=it) for it in applied]
    leader.agents["MeasureSandboxes"] = lambda *_: pb.MeasureSandboxesResponse(
        usages=[answers.pop(0)]
    )
    removal = pb.UpdateSandboxRequest(sandbox="s1", remove_start_command=True)
    await leader.sandboxes.UpdateSandbox(removal, CALL)
    assert not answers


async def test_new_network_rules_are_in_force_when_the_update_returns() -> None:
    def network(name: str) -> pb.Network:
        return pb.Network(mode=pb.NETWORK_MODE_EGRESS, allow_dns=[pb.EgressName(name=name)])

    leader = Leader()
    leader.create_in_state(SandboxState.READY, name="web", egress=Egress((), ()))
    old = network("old.example.org")
    new = network("new.example.org")
    answers = [pb.SandboxUsage(network=each) for each in (old, None, new)]
    leader.agents["MeasureSandboxes"] = lambda *_: pb.MeasureSandboxesResponse(
        usages=[answers.pop(0)]
    )
    await leader.sandboxes.UpdateSandbox(pb.UpdateSandboxRequest(sandbox="s1", network=new), CALL)
    assert not answers
