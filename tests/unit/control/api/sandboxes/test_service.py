"""Creates and deletes: names, batches, and the wait until a sandbox runs."""

import asyncio
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import (
    DeadlineError,
    InvalidArgumentError,
    NodeUnreachableError,
    NotFoundError,
    OutcomeUnknownError,
    QueueFullError,
    SandboxGoneError,
    WrongStateError,
)
from prism_contract.limits import MESSAGE_BYTES_MAX
from prism_control.api.sandboxes.name_holders import free_names
from prism_control.calls import context
from prism_control.calls.waiter import SandboxWaiter
from prism_control.state import commands as c
from prism_control.state.model import NO_SUITABLE_NODE, ObservedState, SandboxState
from prism_control.state.secrets import SecretRow
from prism_control.state.specs import OnNodeLoss
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import create, refused_by_all_nodes, report, reports, with_env


@pytest.mark.parametrize(
    ("state", "then", "request_id", "holder"),
    [
        (SandboxState.FAILED, None, "", "s2"),
        (SandboxState.DELETING, None, "", "s2"),
        (SandboxState.FAILED, None, "rq-1", "s1"),  # a repeated request gets the one that failed
        (SandboxState.READY, ObservedState.FAILED, "", "s1"),  # it has files
        (SandboxState.LOST, None, "", "s1"),
    ],
)
async def test_a_sandbox_that_never_started_or_is_being_deleted_gives_up_its_name(
    state: SandboxState, then: ObservedState | None, request_id: str, holder: str
) -> None:
    leader = Leader()
    command = create("s2", request_id, name="name-s1")
    leader.create_in_state(state, request_id="rq-1")
    if then is not None:
        leader.report(then)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(free_names(leader.api, SandboxWaiter(leader.api), [command], 1e12))
        await asyncio.sleep(0)
        if leader.sandbox().state is SandboxState.DELETING:
            leader.report(ObservedState.DELETED)
    leader.run(command)
    assert leader.sandbox("name-s1").id == holder


async def test_a_repeated_create_finds_its_sandbox_after_the_neighbour_is_gone() -> None:
    leader = Leader()
    leader.create_in_state(SandboxState.READY)
    request = pb.CreateSandboxRequest(request_id="first", near="name-s1")
    first = await leader.sandboxes.CreateSandbox(request, CALL)
    await leader.sandboxes.DeleteSandbox(pb.DeleteSandboxRequest(sandbox="s1"), CALL)
    leader.report(ObservedState.DELETED)
    assert await leader.sandboxes.CreateSandbox(request, CALL) == first
    request.request_id = "second"
    with pytest.raises(NotFoundError, match="near"):
        await leader.sandboxes.CreateSandbox(request, CALL)


async def test_a_large_batch_lets_others_work_and_its_response_fits_into_a_message() -> None:
    leader = Leader()
    keys = [f"s{number}" for number in range(1000)]
    leader.run(*(create(key, for_agent=with_env(5000)) for key in keys))
    request = pb.BatchDeleteSandboxesRequest(requests=[{"sandbox": key} for key in keys])
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(leader.sandboxes.BatchDeleteSandboxes(request, CALL))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not call.done()
    assert len(call.result()) < MESSAGE_BYTES_MAX
    answer = pb.BatchDeleteSandboxesResponse.FromString(call.result())
    assert [result.sandbox.id for result in answer.results] == keys


async def test_a_large_response_to_creates_omits_only_the_hosts_of_secrets() -> None:
    """The request only names the secret, but each result has all of its hosts."""
    leader = Leader()
    hosts = tuple(f"{number}.{'.'.join(['x' * 60] * 4)}.org" for number in range(8))
    leader.run(c.PutSecret(SecretRow("KEY", "long enough", hosts=hosts)))
    spec = pb.SandboxSpec(env={"LARGE": "x" * 2500}, secrets=[{"name": "KEY"}])
    spec.labels["team"] = "x"
    spec.mounts.add(image="data:1", path="/data")
    spec.start_command.args.append("serve")
    request = pb.BatchCreateSandboxesRequest(requests=[{"spec": spec}] * 1000)
    answer = await leader.sandboxes.BatchCreateSandboxes(request, CALL)
    size = len(answer)
    assert size < MESSAGE_BYTES_MAX
    results = pb.BatchCreateSandboxesResponse.FromString(answer).results
    assert [result.code for result in results] == [0] * 1000
    assert len({result.sandbox.id for result in results}) == 1000
    get = pb.GetSandboxRequest(sandbox=results[0].sandbox.id)
    expected = (await leader.sandboxes.GetSandbox(get, CALL)).spec
    expected.secrets[0].ClearField("hosts")
    assert results[0].sandbox.spec == expected


async def test_the_response_to_creates_that_many_nodes_refuse_fits_into_a_message() -> None:
    leader = Leader()
    spec = {"env": {"LARGE": "x" * 3000}}
    items = [{"request_id": f"rq-{number}", "spec": spec} for number in range(1000)]
    request = pb.BatchCreateSandboxesRequest(requests=items)
    await leader.sandboxes.BatchCreateSandboxes(request, CALL)
    leader.run(refused_by_all_nodes(row.id for row in leader.machine.waiting()))
    answer = await leader.sandboxes.BatchCreateSandboxes(request, CALL)
    size = len(answer)
    assert size < MESSAGE_BYTES_MAX
    results = pb.BatchCreateSandboxesResponse.FromString(answer).results
    assert [result.sandbox.message for result in results] == ["waiting for a node"] * 1000


async def test_a_gang_that_no_nodes_can_run_is_deleted_as_a_whole() -> None:
    leader = Leader()
    item = pb.CreateSandboxRequest(wait_until=pb.WAIT_UNTIL_READY)
    request = pb.BatchCreateSandboxesRequest(requests=[item] * 3, all_or_nothing=True)
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(leader.sandboxes.BatchCreateSandboxes(request, CALL))
        while not (keys := tuple(row.id for row in leader.machine.waiting())):
            await leader.changed.wait()
        explanation = c.Explanation(keys, "there are places for 2", (), NO_SUITABLE_NODE)
        leader.run(c.AssignSandboxes(explanations=(explanation,)))
    # After a delete of only one member, the scheduler could start the two others.
    assert {each.sandbox for each in leader.log[-1].items} == set(keys)
    results = pb.BatchCreateSandboxesResponse.FromString(call.result()).results
    assert [result.reason for result in results] == [NO_SUITABLE_NODE] * 3


async def test_a_gang_is_created_although_its_image_arrives_during_the_call() -> None:
    leader = Leader()
    item = pb.CreateSandboxRequest(spec=pb.SandboxSpec(image="x:latest"))
    request = pb.BatchCreateSandboxesRequest(requests=[item] * 201, all_or_nothing=True)
    asyncio.get_running_loop().call_soon(leader.save, "x:latest")
    answer = await leader.sandboxes.BatchCreateSandboxes(request, CALL)
    results = pb.BatchCreateSandboxesResponse.FromString(answer).results
    assert [result.code for result in results] == [0] * 201


async def test_the_spec_of_a_gang_counts_for_the_size_of_its_log_entry() -> None:
    leader = Leader()
    spec = pb.SandboxSpec(env=dict.fromkeys("AB", "x" * 100_000))
    item = pb.CreateSandboxRequest(spec=spec)
    request = pb.BatchCreateSandboxesRequest(requests=[item] * 2, all_or_nothing=True)
    await leader.sandboxes.BatchCreateSandboxes(request, CALL)
    submit: Any = leader.api.submit
    _, size = submit.call_args.args
    assert size > spec.ByteSize()


async def test_item_with_an_unknown_first_attempt_is_not_reported_as_refused() -> None:
    def lose_leadership(items: Any) -> None:
        first = leader.commit(items)[0]
        leader.submit_all.side_effect = [[first, QueueFullError("the next leader is busy")]]
        raise OutcomeUnknownError("leadership was lost")

    leader = Leader()
    leader.submit_all.side_effect = lose_leadership
    request = pb.BatchCreateSandboxesRequest(requests=[{}, {}])
    answer = await leader.sandboxes.BatchCreateSandboxes(request, CALL)
    results = pb.BatchCreateSandboxesResponse.FromString(answer).results
    assert [result.reason for result in results] == ["", "OUTCOME_UNKNOWN"]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (reports(report(ObservedState.FAILED)), WrongStateError),
        (c.DeleteSandbox("", b"", "s1"), SandboxGoneError),
        (c.LoseNode("n1", "i1", 5000), NodeUnreachableError),  # the client tries the next node
        (reports(report(ObservedState.READY)), DeadlineError),
    ],
)
async def test_an_early_exec_learns_why_its_sandbox_does_not_start(
    command: c.Command, error: type[Exception]
) -> None:
    leader = Leader()
    row = leader.create_in_state(SandboxState.SCHEDULED, on_node_loss=OnNodeLoss.RESCHEDULE)
    loop = asyncio.get_running_loop()
    loop.call_soon(leader.run, command)
    deadline_s = loop.time() + (0.1 if error is DeadlineError else 60)
    assert isinstance(await SandboxWaiter(leader.api).wait_start_failure(row, deadline_s), error)


async def test_wait_continues_while_a_drained_sandbox_moves() -> None:
    leader = Leader()
    leader.create_in_state(SandboxState.SCHEDULED, on_node_loss=OnNodeLoss.RESCHEDULE)
    async with asyncio.TaskGroup() as tasks:
        ready = tasks.create_task(SandboxWaiter(leader.api).wait_ready("s1", 1e12))
        for command in (
            c.DrainNode("n1", 60_000),
            c.MoveSandboxes("n1", ("s1",)),
            reports(report(ObservedState.STOPPED)),
            c.CordonNode("n1", False),
            c.AssignSandboxes((c.Placement("s1", 2, "n1"),)),
            reports(c.Report("s1", 2, ObservedState.READY, epoch=2)),
        ):
            await asyncio.sleep(0)
            leader.run(command)
    assert ready.result().epoch == 2


async def test_the_response_to_a_batch_of_deletes_leaves_out_large_mounts() -> None:
    leader = Leader()
    mounts = [pb.Mount(path=f"/{number}".ljust(1000, "x")) for number in range(64)]
    for_agent = pb.SandboxSpec(mounts=mounts).SerializeToString()
    keys = [f"s{number}" for number in range(70)]
    leader.run(*(create(key, for_agent=for_agent) for key in keys))
    request = pb.BatchDeleteSandboxesRequest(requests=[{"sandbox": key} for key in keys])
    assert len(await leader.sandboxes.BatchDeleteSandboxes(request, CALL)) < MESSAGE_BYTES_MAX


async def test_a_repeated_update_gets_its_first_answer_after_the_disk_has_grown_again() -> None:
    leader = Leader()
    size = leader.create_in_state(SandboxState.READY).spec.disk_bytes
    first = pb.UpdateSandboxRequest(sandbox="s1", request_id="a", limits={"disk_bytes": 2 * size})
    second = pb.UpdateSandboxRequest(sandbox="s1", limits={"disk_bytes": 3 * size})
    answer = await leader.sandboxes.UpdateSandbox(first, CALL)
    await leader.sandboxes.UpdateSandbox(second, CALL)
    assert await leader.sandboxes.UpdateSandbox(first, CALL) == answer


async def test_a_ttl_is_removed_only_when_all_control_nodes_can_do_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(context, "_VERSION_WAIT_S", 0)
    leader = Leader()
    leader.create_in_state(SandboxState.READY, ttl_ms=60_000)
    removal = pb.UpdateSandboxRequest(sandbox="s1", request_id="a", ttl={})
    with pytest.raises(WrongStateError, match="finish the upgrade"):
        await leader.sandboxes.UpdateSandbox(removal, CALL)
    leader.run(c.RaiseVersion(c.FULL_UPDATE_VERSION))
    await leader.sandboxes.UpdateSandbox(removal, CALL)
    assert leader.sandbox().expire_ms == 0
    # A late retry does not remove a newer TTL.
    newer = pb.UpdateSandboxRequest(sandbox="s1", ttl={"seconds": 60})
    await leader.sandboxes.UpdateSandbox(newer, CALL)
    await leader.sandboxes.UpdateSandbox(removal, CALL)
    assert leader.sandbox().expire_ms > 0


async def test_updates_of_the_agents_settings_keep_each_other_and_all_other_fields(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def update(**changes: Any) -> bytes:
        await leader.sandboxes.UpdateSandbox(pb.UpdateSandboxRequest(sandbox="s1", **changes), CALL)
        return leader.sandbox().spec.for_agent

    monkeypatch.setattr(context, "_VERSION_WAIT_S", 0)
    leader = Leader()
    spec = pb.SandboxSpec(env={"A": "x" * 300}, mark_port=7000, repeat_with_network=True)
    leader.create_in_state(SandboxState.STOPPED, for_agent=spec.SerializeToString())
    with pytest.raises(WrongStateError, match="finish the upgrade"):
        await update(remove_start_command=True)
    leader.run(c.RaiseVersion(c.FULL_UPDATE_VERSION))
    await update(start_command={"args": ["old", "x"], "stateless": True})
    await update(idle_timeout={"seconds": 60}, on_idle=pb.ON_IDLE_STOP)
    spec.start_command.args.append("new")
    spec.idle_timeout.seconds = 60
    spec.on_idle = pb.ON_IDLE_STOP
    assert await update(start_command={"args": ["new"]}) == spec.SerializeToString()
    spec.ClearField("start_command")
    spec.ClearField("idle_timeout")
    assert await update(remove_start_command=True, idle_timeout={}) == spec.SerializeToString()
    for wrong in (
        {"start_command": {}},  # the image host has no command
        {"start_command": {"args": ["a"]}, "remove_start_command": True},
        {"idle_timeout": {"seconds": -1}},
        {"on_idle": pb.ON_IDLE_STOP},
        {"on_idle": 99, "idle_timeout": {"seconds": 1}},
    ):
        with pytest.raises(InvalidArgumentError):
            await update(**wrong)
