"""The clients and the model of `tests.sim.data` on a real cluster, whose daemons are killed.

DATA_SEED=NUMBER repeats the steps of a run, but not its timing.
"""

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from prism_client import AsyncPrism, AsyncSandbox, NotFoundError
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import import_image
from prism_client.config import load_config
from prism_contract.image_names import SNAPSHOT
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.registry import Registry
from tests.rigs.stores import data_in
from tests.rigs.waiting import wait_for
from tests.sim.data.clients import PULLED_FILE, Clients, now_s
from tests.sim.data.model import Files
from tests.sim.data.steps import NODES, PULLED, Step, draw_steps

pytestmark = needs.root

#: The time before each kill and after the last one. In it, no call may fail.
_CALM_S = 6.0
#: Real calls take longer than simulated ones, so the pauses and timeouts are longer too.
_SLOWER = 4
_CLIENTS = 2
_SANDBOXES_MAX = 8
_SMALL = {"cpu": 0.1, "memory": "64Mi", "disk": "64Mi"}


def _image(directory: Path, name: str) -> Path:
    return busybox_image(directory / name, layers=[layer([file(f"mark.{name}", f"{name}\n")])])


class SdkCalls:
    """Makes the calls of the model's clients with the client library."""

    late_s = 5.0

    def __init__(self, api: str, directory: Path, pulled: str) -> None:
        self.prism = AsyncPrism(api, request_timeout=30)
        self.connection = Connection(load_config(api, 30))
        self._directory = directory
        self._pulled = pulled
        self._sandboxes: dict[str, AsyncSandbox] = {}

    async def import_image(self, name: str, file: str, node: str) -> None:
        if not (path := self._directory / f"{file}.tar").exists():
            layout = _image(self._directory, file)
            shutil.make_archive(str(layout), "tar", layout)
        with path.open("rb") as archive:
            await import_image(self.connection, archive, name, node)

    async def commit(self, sandbox: str, name: str) -> None:
        await self._sandboxes[sandbox].commit(name)

    async def snapshot(self, sandbox: str, name: str) -> None:
        await self._sandboxes[sandbox].snapshot(name.removeprefix(SNAPSHOT))

    async def remove(self, name: str) -> None:
        if name.startswith(SNAPSHOT):
            await self.prism.snapshots.delete(name.removeprefix(SNAPSHOT))
        else:
            await self.prism.images.delete(name)

    async def create(self, sandbox: str, name: str, node: str) -> None:
        self._sandboxes[sandbox] = await self.prism.create(
            self._pulled if name == PULLED else name,
            name=sandbox,
            node_selector={"n": node},
            **_SMALL,
        )

    async def fork(self, sandbox: str, original: str, node: str) -> None:
        forking = self._sandboxes[original].fork(name=sandbox, node_selector={"n": node})
        (self._sandboxes[sandbox],) = await forking

    async def delete(self, sandbox: str) -> None:
        with contextlib.suppress(NotFoundError):
            await (await self.prism.connect(sandbox)).delete()

    async def enter(self, sandbox: str) -> Files:
        return await self._words(sandbox, f"echo /mark.*; echo {sandbox} >/mark.{sandbox}")

    async def read(self, sandbox: str) -> Files:
        return await self._words(sandbox, "cat /mark.*")

    async def _words(self, sandbox: str, command: str) -> Files:
        result = await self._sandboxes[sandbox].exec(command, check=True)
        return frozenset(result.stdout.replace("/mark.", "").split())


async def _kill(
    random: Random, clients: Clients, control: Cluster, agents: dict[str, AgentProcess]
) -> None:
    """Kill two agents and the leader, one after the other, and start them again."""
    for victim in random.sample(["leader", *random.sample(NODES, 2)], 3):
        await asyncio.sleep(_CALM_S)  # the time between two faults
        leader = await asyncio.to_thread(control.leader)
        # The client library also repeats a call whose agent was killed.
        with clients.fault(is_election=True):
            print(f"{now_s():.3f} kill {victim}")
            if victim == "leader":
                leader.kill()
                await asyncio.to_thread(control.leader)
                await asyncio.to_thread(leader.start().wait_ready)
            else:
                await agents[victim].kill()
                await agents[victim].start()
            await asyncio.to_thread(_wait_for_sessions, control, agents)
    await asyncio.sleep(_CALM_S)  # the time between two faults


def _wait_for_sessions(control: Cluster, agents: dict[str, AgentProcess]) -> None:
    since_ns = time.time_ns()
    addresses = {each.address for each in agents.values()}

    def heard() -> set[str]:
        nodes = control.leader().call("ListNodes").nodes
        return {it.address for it in nodes if it.last_seen_time.ToNanoseconds() > since_ns}

    wait_for("all agents have sessions", lambda: heard() == addresses)


def _steps(random: Random, clients: Clients, killer: asyncio.Task[None]) -> Iterator[Step]:
    for step in draw_steps(random, 10_000):
        if killer.done():
            return
        if len(clients.running) > _SANDBOXES_MAX:
            yield step._replace(kind="delete", sandbox=-1)
        yield step._replace(pause_s=step.pause_s * _SLOWER, lasts_s=step.lasts_s * _SLOWER)


def _data(agent: AgentProcess) -> list[str]:
    return data_in(agent.data_dir / "store")


async def test_saved_data_follows_the_model_while_agents_and_the_leader_are_killed(
    tmp_path: Path, registry: Registry
) -> None:
    seed = int(os.environ.get("DATA_SEED", "1"))
    print(f"DATA_SEED={seed}")
    pulled = registry.push(_image(tmp_path, PULLED_FILE), "model/base:1")
    async with contextlib.AsyncExitStack() as stack:
        control = await stack.enter_async_context(Cluster(tmp_path, 3, agents=NODES))
        agents = control.agents
        cluster = SdkCalls(control.api, tmp_path, pulled)
        stack.push_async_callback(cluster.prism.close)
        stack.push_async_callback(cluster.connection.close)
        clients = Clients(cluster, lambda text: print(f"{now_s():.3f} {text}"))
        async with asyncio.TaskGroup() as group:
            killer = group.create_task(_kill(Random(seed), clients, control, agents))
            for number in range(_CLIENTS):
                group.create_task(clients.run(_steps(Random(f"{seed} {number}"), clients, killer)))
        await clients.check_sandboxes()
        await clients.check_starts()
        await clients.remove_all()
        print(clients.counts)

        with contextlib.suppress(NotFoundError):
            await cluster.remove(pulled)
        with contextlib.suppress(AssertionError):  # the next line says what is left
            wait_for("free space", lambda: not any(map(_data, agents.values())))
        assert [path for each in agents.values() for path in _data(each)] == []
        assert not control.leader().call("ListImages", with_unnamed=True).images
