"""ForkSandbox on a leader, with an agent that only answers."""

import asyncio
from typing import Any

import pytest
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    QuotaExceededError,
    RequestIdReusedError,
)
from prism_contract.image_names import forked_from
from prism_contract.limits import MESSAGE_BYTES_MAX
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.state.catalogue import Status
from prism_control.state.commands import CreateGang, PutSecret
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.objects import (
    EndLeases,
)
from prism_control.state.projects import Quota, UpdateProject
from prism_control.state.requests import REQUEST_KEPT_MS
from prism_control.state.secrets import SecretRow
from tests.rigs.leader import CALL
from tests.rigs.state_builders import create, refused_by_all_nodes, restored
from tests.unit.control.api.sandboxes.forking import Forking


@pytest.fixture
def leader() -> Forking:
    made = Forking()
    made.run(create("other", name="taken-2"))
    return made


async def test_forks_take_two_entries_of_the_log_and_a_repeated_request_gets_the_same(
    leader: Forking,
) -> None:
    entries = len(leader.log)
    forks = await leader.fork(request_id="once", count=3, name="try")
    assert [each.name for each in forks] == ["try-1", "try-2", "try-3"]
    assert {forked_from(each.spec.image) for each in forks} == {"name-s1"}
    assert [leader.sandbox(each.id).pin for each in forks] == leader.saved * 3
    assert len(leader.log) == entries + 2  # the lease, and the snapshot with all forks
    assert await leader.fork(request_id="once", count=3, name="try") == forks
    for changed in ({"count": 2}, {"count": 4}, {"count": 3, "only_disk": True}):
        with pytest.raises(RequestIdReusedError):
            await leader.fork(request_id="once", name="try", **changed)
    assert len(leader.saved) == 1


async def test_the_hosts_of_secrets_count_for_the_size_of_the_response(leader: Forking) -> None:
    hosts = tuple(f"{number}.{'.'.join(['x' * 60] * 4)}.org" for number in range(8))
    leader.run(PutSecret(SecretRow("KEY", "long enough", hosts=hosts)))
    spec = {"env": {"LARGE": "x" * 2500}, "secrets": [{"name": "KEY"}]}
    with pytest.raises(InvalidArgumentError, match="forks in a call"):
        await leader.fork(count=1000, spec=spec)
    assert not leader.saved


async def test_the_response_with_forks_that_many_nodes_refuse_fits_into_a_message(
    leader: Forking,
) -> None:
    fields = {"request_id": "once", "count": 1000, "spec": {"env": {"LARGE": "x" * 2900}}}
    forks = await leader.fork(**fields)
    leader.run(refused_by_all_nodes(each.id for each in forks))
    forks = await leader.fork(**fields)
    size = sum(each.ByteSize() for each in forks)
    assert size < MESSAGE_BYTES_MAX
    assert [each.message for each in forks] == ["waiting for a node"] * 1000


async def test_a_fork_gets_the_spec_of_the_original_but_not_its_public_ports(
    leader: Forking,
) -> None:
    labels = {"team": "x", "public.prism/80": "true"}
    (first,) = await leader.fork(name="first", spec={"env": {"A": "1"}, "labels": labels})
    leader.place(first.id)
    leader.report(ObservedState.READY, first.id)
    leader.disk_bytes = 2 * first.spec.limits.disk_bytes
    (second,) = await leader.fork("first", spec={"env": {"B": "2"}})
    assert second.spec.env == {"A": "1", "B": "2"}
    assert second.spec.labels == {"team": "x"}
    assert second.spec.limits.disk_bytes == leader.disk_bytes
    (plain,) = await leader.fork("first", spec={"env": {"B": "2"}}, only_disk=True)
    assert plain.spec.env == {"B": "2"}
    assert plain.spec.labels == {}


async def test_a_refusal_leaves_no_fork_and_no_snapshot(leader: Forking) -> None:
    with pytest.raises(AlreadyExistsError):
        await leader.fork(count=3, name="taken")
    assert leader.machine.sandbox("taken-1") is None
    assert leader.machine.catalogue.status(leader.saved[0]) is Status.TOMBSTONE
    assert not leader.machine.catalogue.rows


@pytest.mark.parametrize(
    "fields",
    [
        {"count": -1},
        {"count": 1001},
        {"name": "A_B"},
        {"name": "a" * 63, "count": 2},
        {"spec": {"image": "other"}},
        {"spec": {"labels": {"": "x"}}},
        {"spec": {"env": {"A": "x" * 10_000}}, "count": 1000},
    ],
    ids=lambda fields: str(fields)[:30],
)
async def test_an_invalid_request_is_refused_before_the_disk_is_copied(
    leader: Forking, fields: dict[str, Any]
) -> None:
    with pytest.raises(InvalidArgumentError):
        await leader.fork(**fields)
    assert leader.saved == []


async def test_forks_over_the_quota_are_refused_before_the_disk_is_copied(leader: Forking) -> None:
    leader.run(UpdateProject("", Quota(sandboxes=4), 1))
    with pytest.raises(QuotaExceededError):
        await leader.fork(count=3)
    assert leader.saved == []
    forks = await leader.fork(count=2, request_id="once")
    assert await leader.fork(count=2, request_id="once") == forks


@pytest.mark.parametrize("has_lease", [False, True])
async def test_the_late_commit_of_a_cancelled_call_makes_no_fork_without_its_snapshot(
    leader: Forking, has_lease: bool
) -> None:
    proposed = asyncio.Future[CreateGang]()
    catalogue = leader.machine.catalogue

    async def submit(command: Any, _size: int) -> Any:
        if isinstance(command, CreateGang):
            proposed.set_result(command)
            await asyncio.Future()
        return leader.run_one(command)

    leader.api.submit.side_effect = submit
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(leader.fork(name="late"))
        late = await proposed
        end = EndLeases(tuple(catalogue.leases))
        call.cancel()
    leader.run(*((late, end) if has_lease else (end, late)))
    assert (leader.machine.sandbox("late") is not None) == has_lease
    assert catalogue.status(leader.saved[0]) is (Status.LIVE if has_lease else Status.TOMBSTONE)


@pytest.mark.parametrize("source", ["app:1", "shared//app:1", "snapshot://ready"])
async def test_the_forks_of_forks_keep_an_image_that_was_removed_before(
    leader: Forking, source: str
) -> None:
    row = leader.save(
        source, id="sha256:1", base="sha256:1" if source.startswith("snapshot") else ""
    )
    last = leader.create_in_state(SandboxState.READY, "s2", image=source.removeprefix("shared//"))
    leader.remove(row)
    for _ in range(3):
        (fork,) = await leader.fork(last.id)
        leader.report(ObservedState.DELETED, last.id)
        leader.machine = restored(leader.machine)
        leader.place(fork.id)
        leader.report(ObservedState.READY, fork.id)
        assert list(leader.machine.catalogue.rows) == [row.parent or row.reference]
        last = leader.sandbox(fork.id)
    leader.report(ObservedState.DELETED, last.id)
    assert not leader.machine.catalogue.rows


async def test_an_image_stays_while_its_fork_is_committed(leader: Forking) -> None:
    image = leader.save("app:1", id="sha256:1")
    save = leader.agents["CreateSnapshot"]
    leader.create_in_state(SandboxState.READY, "s2", image="app:1")
    leader.remove(image)

    def save_and_end(node: str, request: Any) -> snapshot_pb2.Snapshot:
        leader.report(ObservedState.DELETED, "s2")
        return save(node, request)

    leader.agents["CreateSnapshot"] = save_and_end
    await leader.fork("s2")
    assert leader.machine.catalogue.image_of(leader.saved[0]) == image.reference


@pytest.mark.parametrize("kind", ["FORK", "PAUSED", "TEMPLATE"])
async def test_clients_cannot_make_snapshots_that_would_be_removed_like_those_of_forks(
    leader: Forking, kind: str
) -> None:
    servicer = SnapshotServicer(leader.api, leader.quota, leader.copies.regions)
    with pytest.raises(InvalidArgumentError):
        await servicer.CreateSnapshot(
            snapshot_pb2.CreateSnapshotRequest(sandbox="s1", kind=f"SNAPSHOT_KIND_{kind}"), CALL
        )


async def test_a_repeated_request_that_expires_on_its_way_creates_no_sandbox_without_an_id(
    leader: Forking,
) -> None:
    await leader.fork(request_id="once", count=2)

    def submit_late(command: Any, _size: int) -> Any:
        leader.run(create("later"), after_ms=2 * REQUEST_KEPT_MS)
        return leader.run_one(command)

    submit: Any = leader.api.submit
    submit.side_effect = submit_late
    forks = await leader.fork(request_id="once", count=2)
    assert len({each.id for each in forks}) == 2
    assert all(each.name for each in forks)
