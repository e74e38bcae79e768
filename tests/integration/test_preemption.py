"""Sandboxes with a higher priority take the place of others, on a real cluster that is full."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from mcp import Client

from prism_client import AsyncPrism, AsyncSandbox, PrismError, SandboxGoneError
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import run_gateway
from tests.rigs.programs import prismctl
from tests.rigs.waiting import until_result

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster with room for two sandboxes."""
    async with Cluster(
        tmp_path_factory.mktemp("cluster"), agents=["one"], agent_flags=["--slots=2"]
    ) as made:
        yield made


@pytest.fixture(scope="module")
def full(cluster: Cluster) -> AsyncPrism:
    return cluster.prism


@pytest_asyncio.fixture(autouse=True, loop_scope="module")
async def empty_afterwards(full: AsyncPrism) -> AsyncIterator[None]:
    """Free all places, also after a failure. Otherwise the next test would wait for them."""
    yield
    await full.delete_many(await full.sandboxes())


async def _until(sandbox: AsyncSandbox, state: str) -> None:
    await until_result(sandbox.info, lambda info: info.state == state)


async def test_interactive_sandbox_takes_the_place_of_the_newest_batch_job(
    full: AsyncPrism,
) -> None:
    old = await full.create(name="old", priority="batch")
    new = await full.create(name="new", priority="batch")
    await new.files.write("/result", "half")
    await new.start_exec("trap 'echo asked > /asked; exit' TERM; touch /trapped; sleep 600 & wait")
    await new.exec("until [ -e /trapped ]; do sleep 0.01; done")

    urgent = await full.create(name="urgent", priority="interactive")
    assert (await urgent.exec("echo here")).stdout == "here\n"
    assert "preempts new" in (await urgent.info()).preemption
    info = await new.info()
    assert info.state == "QUEUED"
    assert info.reason == "PREEMPTED"
    assert "sandbox urgent with the priority 100" in info.preemption
    assert (await old.info()).state == "READY"
    assert (await new.files.read("/asked")) == "asked\n", "its programs had time to end"

    await urgent.delete()
    assert (await new.exec("cat /result")).stdout == "half", (
        "it continues by itself, with its files"
    )
    await old.delete()
    await new.delete()


async def test_preempted_sandboxes_can_begin_anew_or_be_deleted(full: AsyncPrism) -> None:
    anew = await full.create(name="anew", priority="batch", on_preemption="requeue")
    gone = await full.create(name="gone", priority="batch", on_preemption="delete")
    await anew.files.write("/result", "half")
    urgent = [await full.create(priority="normal") for _ in range(2)]
    await _until(gone, "DELETED")
    await _until(anew, "PENDING")
    await urgent[0].delete()
    assert not (await anew.exec("cat /result")).stdout
    await urgent[1].delete()
    await anew.delete()


async def test_stopped_sandbox_gives_its_place_away_and_waits_for_another_one(
    full: AsyncPrism,
) -> None:
    stopped = await full.create(name="stopped")
    await stopped.files.write("/result", "kept")
    await stopped.stop()
    others = [await full.create() for _ in range(2)]
    restart = asyncio.get_running_loop().create_task(stopped.restart())
    await _until(stopped, "QUEUED")
    await others[0].delete()
    await restart
    assert (await stopped.exec("cat /result")).stdout == "kept"
    await others[1].delete()
    await stopped.delete()


async def _slow_victim(full: AsyncPrism, name: str, end_s: int = 2) -> AsyncSandbox:
    """Return a sandbox whose program ends some seconds after SIGTERM."""
    victim = await full.create(name=name, priority="batch")
    await victim.start_exec(f"trap 'sleep {end_s}; exit' TERM; touch /trapped; sleep 600 & wait")
    await victim.exec("until [ -e /trapped ]; do sleep 0.01; done")
    return victim


async def test_call_to_a_preempted_sandbox_says_so_and_works_when_it_is_repeated(
    full: AsyncPrism,
) -> None:
    other = await full.create()
    victim = await _slow_victim(full, "repeats")
    process = await victim.start_exec("sleep 600")
    creating = asyncio.gather(full.create(priority="interactive"))
    with pytest.raises(SandboxGoneError, match="priority 100 has preempted it") as gone:
        await process.wait()
    assert gone.value.cause == "PREEMPTED"
    assert gone.value.retry == "repeat"
    again = asyncio.gather(victim.exec("echo back"))
    with pytest.raises(PrismError) as refused:
        await victim.files.write("/a", "")
    assert refused.value.cause == "PREEMPTED"
    assert refused.value.retry == "repeat"
    (urgent,) = await creating
    await urgent.delete()
    assert (await again)[0].stdout == "back\n"
    await full.delete_many([other, victim])


async def test_all_front_ends_name_the_cause_and_what_helps(
    full: AsyncPrism, cluster: Cluster
) -> None:
    api = cluster.nodes[0].api
    other = await full.create()
    victim = await full.create(name="victim", priority="batch", on_preemption="delete")
    await victim.exec("true")
    urgent = await full.create(priority="interactive")
    advice = "PREEMPTED: the cluster has caused this, so try again in a new sandbox"
    for name in (victim.id, "victim"):
        assert advice in prismctl(api, "exec", name, "true", status=125).stderr
        assert advice in prismctl(api, "sandbox", "explain", name).stdout
    with run_gateway(api) as gateway:
        rest = gateway.request("GET", f"/v1/sandboxes/{victim.id}/execs").json["error"]
        metadata = rest["details"][0]["metadata"]
        assert metadata["cause"] == "PREEMPTED"
        assert metadata["retry"] == "recreate"
        e2b = gateway.api("GET", f"/sandboxes/{victim.id}").json
        assert e2b["code"] == 404
        assert e2b["cause"] == "PREEMPTED"
        assert e2b["retry"] == "recreate"
        assert advice in e2b["message"]
        async with Client(f"http://{gateway.address}/mcp") as client:
            result = await client.call_tool("run_command", {"sandbox": "victim", "command": "id"})
        assert advice in str(result.content)
    await full.delete_many([other, urgent])


@pytest.mark.parametrize("command", ["create", "create --count 1", "run"])
async def test_wait_for_a_place_that_is_being_freed_is_not_given_up(
    full: AsyncPrism, cluster: Cluster, command: str, slack: int
) -> None:
    await full.create()
    await _slow_victim(full, "slow", end_s=2 * slack)
    words = [*command.split(), "--priority=interactive", *(["true"] if "run" in command else [])]
    timeout = f"--request-timeout={slack}s"
    await asyncio.to_thread(prismctl, cluster.nodes[0].api, timeout, *words)


async def test_gang_gives_way_and_returns_as_a_whole_and_takes_places(full: AsyncPrism) -> None:
    gang = await full.create_many(2, priority="batch", all_or_nothing=True)
    for each in gang:
        await each.files.write("/rank", each.id)
    single = await full.create()
    for each in gang:
        await _until(each, "QUEUED")
    urgent = await full.create_many(2, priority="interactive", all_or_nothing=True)
    assert (await single.info()).reason == "PREEMPTED"
    await full.delete_many([single, *urgent])
    for each in gang:
        assert (await each.exec("cat /rank")).stdout == each.id
    await full.delete_many(gang)


async def test_command_through_e2b_says_that_it_was_preempted(
    full: AsyncPrism, cluster: Cluster
) -> None:
    await full.create(priority="interactive")
    with run_gateway(cluster.nodes[0].api) as gateway:
        made = gateway.create()
        running = asyncio.gather(asyncio.to_thread(made.run, "touch /tmp/runs; sleep 600"))
        await (await full.connect(made.id)).exec("until [ -e /tmp/runs ]; do sleep 0.01; done")
        await full.create(priority="interactive")
        with pytest.raises(AssertionError, match="PREEMPTED: the sandbox comes back by itself"):
            await running
