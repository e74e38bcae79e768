"""Finished episodes that are scored, removed, archived and compacted during the faults of a run."""

import asyncio
from typing import Final

from prism.history.v1 import history_pb2 as pb
from prism.history.v1 import history_pb2_grpc

from prism_contract.errors import PrismError
from prism_contract.image_names import SNAPSHOT, step_name
from tests.sim.data.channels import Channel
from tests.sim.data.clients import Clients
from tests.sim.data.cluster import SimCluster, call
from tests.sim.data.leader import LEADER
from tests.sim.data.model import ViolationError
from tests.sim.data.processes import running_loop
from tests.sim.data.steps import NODES, PULLED

_HISTORIES: Final = history_pb2_grpc.HistoryServiceStub(Channel(LEADER))
_NOT_FOUND: Final = "HISTORY_NOT_FOUND"


class Episodes:
    """The model: an acknowledged score stays, and so do the files, until the history is removed."""

    def __init__(self, cluster: SimCluster, clients: Clients) -> None:
        self._cluster = cluster
        self._clients = clients
        self._random = running_loop().random
        #: By id: the keys of the acknowledged scores. Each call sets another key.
        self._scores: dict[str, set[str]] = {}
        #: The ids of the histories that may be removed.
        self._removing = set[str]()
        #: The ids of the histories that are removed.
        self._removed = set[str]()

    async def record(self, count: int) -> None:
        """Run episodes that share a log. Each writes a file with the name of its id."""
        cluster = self._cluster
        node = self._random.choice(NODES)
        for name in (f"e{it}" for it in range(count)):
            await cluster.create(name, PULLED, node, history={"seconds": 86_400})
            await cluster.wait_for_start(name)
            agent, key = cluster.find(name)
            agent.context.run(agent.recording.write, agent.running(key), key)
            request = pb.GetHistoryRequest(sandbox=key)
            while not (await call(_HISTORIES.GetHistory, request)).is_replicated:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            await cluster.delete(name)
            self._scores[key] = set()

    async def use(self) -> None:
        """Score and remove episodes at random times."""
        for number in range(4 * len(self._scores)):
            await asyncio.sleep(self._random.uniform(0, self._random.choice((0.3, 2))))
            key = self._random.choice([*self._scores])
            try:
                await self._check(key)
                if self._random.random() < 0.15:
                    self._removing.add(key)
                    await call(_HISTORIES.DeleteHistory, pb.DeleteHistoryRequest(sandbox=key))
                    self._removed.add(key)
                else:
                    request = pb.AnnotateHistoryRequest(sandbox=key, scores={str(number): 1})
                    await call(_HISTORIES.AnnotateHistory, request)
                    self._scores[key].add(str(number))
            except PrismError as error:
                if error.reason == _NOT_FOUND and key not in self._removing:
                    raise ViolationError(f"an episode is missing: {key}") from None

    async def _check(self, key: str) -> None:
        history = await call(_HISTORIES.GetHistory, pb.GetHistoryRequest(sandbox=key))
        if key in self._removed:
            raise ViolationError(f"a removed episode is back: {key}")
        if lost := self._scores[key].difference(history.scores):
            raise ViolationError(f"a score is lost: {key} {sorted(lost)}")

    async def check_and_remove(self) -> None:
        """After the last fault: start a sandbox from each episode, and remove the episode."""
        cluster = self._cluster
        for key in self._scores:
            await cluster.wait("the archive stays busy", self._unfinished_work, every_s=0.5)
            try:
                await self._check(key)
            except PrismError as error:
                if error.reason == _NOT_FOUND and key in self._removing:
                    continue
                raise ViolationError(f"an episode is missing: {key} {error}") from None
            copy = self._clients.new_sandbox()
            await cluster.create(copy, SNAPSHOT + step_name(key, 1), self._random.choice(NODES))
            await cluster.wait_for_start(copy)
            if key not in await cluster.read(copy):
                raise ViolationError(f"wrong files: {key}")
            await call(_HISTORIES.DeleteHistory, pb.DeleteHistoryRequest(sandbox=key))
            self._clients.counts["archived"] += 1

    def _unfinished_work(self) -> list[str]:
        histories = self._cluster.machine.histories
        garbage = (it.id for it in histories.logs.rows.values() if it.is_compactable)
        unindexed = histories.archive.parts.keys() - self._cluster.leader.index.parts
        return [*histories.rows, *garbage, *sorted(unindexed)]
