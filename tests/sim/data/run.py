"""One run of the simulation: the steps of a seed, and then the checks that need a calm cluster."""

import contextlib
import gc
import logging
import traceback
from collections import Counter
from collections.abc import Iterator
from random import Random

import grpc.aio
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.data.images.manifests import digest_of
from prism_contract.errors import PrismError
from prism_control.state.catalogue import Status
from prism_control.state.commands import SuspectNode
from prism_daemon_base.objects import unknown_name
from tests.sim.data.channels import Channel
from tests.sim.data.clients import PULLED_FILE, Clients
from tests.sim.data.cluster import SimCluster
from tests.sim.data.episodes import Episodes
from tests.sim.data.faults import Faults, draw_faults
from tests.sim.data.history_clients import KINDS, HistoryClients
from tests.sim.data.history_steps import add_history_steps, draw_outage_steps
from tests.sim.data.leader import LEADER, registration
from tests.sim.data.model import ViolationError
from tests.sim.data.node import LOG_KEY
from tests.sim.data.outside import Registry
from tests.sim.data.processes import Process, ProcessLoop, current, running_loop
from tests.sim.data.replacements import replaced
from tests.sim.data.steps import PULLED, Step, draw_steps
from tests.sim.run import Result, Trace

_STEPS_MIN = 5
#: Short runs find as much in the same time, and are easier to read.
_STEPS_MAX = 16
#: Virtual time after which a run counts as hanging.
_RUN_S = 2000


def has_histories(seed: int) -> bool:
    return seed % 3 == 1


def has_archive(seed: int) -> bool:
    return seed % 27 == 22


def steps_of(seed: int) -> list[Step]:
    random = Random(f"steps {seed}")
    count = random.randint(_STEPS_MIN, _STEPS_MAX)
    faults = draw_faults(random)
    if not has_histories(seed):
        return draw_steps(random, count, faults)
    if seed % 9 != 7:
        return draw_outage_steps(random)
    # A restored backup takes steps back, which the model does not know.
    faults = ["drain" if each == "restore" else each for each in faults]
    return add_history_steps(random, draw_steps(random, count // 3, faults))


def run_data(seed: int, steps: list[Step] | None = None, trace: Trace = None) -> Result:
    """Run the steps of a seed, or other steps with its cluster and its delays."""
    loop = ProcessLoop(Random(seed))
    registry = Registry()
    counts = Counter[str]()
    if trace is not None:
        loop.trace = lambda text: trace(f"{loop.time():.4f} {text}")
    try:
        with replaced(loop, registry), _undisturbed():
            loop.run(_simulate(seed, steps_of(seed) if steps is None else steps, registry, counts))
    except Exception as error:  # noqa: BLE001 - any exception is a finding
        kind = "" if isinstance(error, ViolationError) else f"{type(error).__name__}: "
        return Result(seed, f"{kind}{error}", traceback.format_exc(), counts)
    return Result(seed, counts=counts)


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Hide the warnings that faults cause. Python's collector would run code at random times."""
    logging.disable(logging.WARNING)
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)


async def _simulate(seed: int, steps: list[Step], registry: Registry, counts: Counter[str]) -> None:
    loop = running_loop()
    loop.call_later(_RUN_S, loop.fail, ViolationError("the run hangs"))
    current.set(Process("client"))
    cluster = SimCluster(
        loop.random.choice((1, 2, 2)), loop.random.choice((0, 0, 2, 3)), archives=has_archive(seed)
    )
    # The seeds that tests repeat for earlier bugs have none.
    cluster.has_mounts = seed % 7 < 3
    clients = Clients(cluster, lambda text: loop.trace and loop.trace(text))
    clients.counts = counts
    histories = HistoryClients(cluster, clients)
    faults = Faults(cluster, clients, histories)

    async def perform(step: Step) -> None:
        await (histories.perform if step.kind in KINDS else faults.inject)(step)

    await cluster.wait_for_sessions()
    episodes = Episodes(cluster, clients)
    await episodes.record(3 if has_archive(seed) else 0)
    using = loop.create_task(episodes.use())
    await clients.run(steps, perform)
    await using
    await clients.wait_for_calm()
    await histories.check_and_remove()
    await episodes.check_and_remove()
    await clients.check_sandboxes()
    # A backup can have objects whose data was deleted.
    if not (faults.has_restored or faults.has_destroyed) and loop.random.random() < 0.5:
        await cluster.wait("replicas stay missing", lambda: _lacking_replicas(cluster))
        registry.is_gone = True
    await clients.check_starts()
    await _check_rights(cluster)
    await clients.remove_all()
    await _check_space(cluster, faults)


def _lacking_replicas(cluster: SimCluster) -> list[str]:
    catalogue = cluster.machine.catalogue
    return [
        row.reference
        for row in catalogue.rows.values()
        if len(catalogue.holders(row)) + (1 if catalogue.store_of(row) else 0) < row.copies
    ]


async def _check_rights(cluster: SimCluster) -> None:
    """Check that a node without sandboxes gets nothing, although it knows ids and digests."""
    name = "unknown"
    leader = Channel(LEADER)
    cluster.leader.apply(registration(name, name, name, ()))
    cluster.leader.apply(SuspectNode(name, name, 0))
    for row in list(cluster.machine.catalogue.rows.values())[-1:]:
        wanted = {"image": row.reference, "digest": "" if row.is_snapshot else row.id}
        find = image_pb2_grpc.ImageTransferServiceStub(leader).FindImage
        read = image_pb2_grpc.ChunkServiceStub(leader).ReadChunks
        for call in (
            find(image_pb2.FindImageRequest(node_id=name, **wanted)),
            read(image_pb2.ReadChunksRequest(node_id=name, **wanted)),
        ):
            with contextlib.suppress(grpc.aio.AioRpcError):
                _ = [each async for each in call]
            if await call.code() is not grpc.StatusCode.PERMISSION_DENIED:
                raise ViolationError(f"a node has a right without a reference: {row.reference}")


async def _check_space(cluster: SimCluster, faults: Faults) -> None:
    """Check that only unknown objects and pulled images are left, and nothing after their `rm`."""
    catalogue = cluster.machine.catalogue
    agents = cluster.agents.values()

    def objects() -> list[str]:
        return [
            *cluster.machine.histories.logs.rows,
            *catalogue.rows,
            *catalogue.leases,
            *catalogue.reported_as(Status.TOMBSTONE),
        ]

    def data() -> list[str]:
        files = [
            it.name + path
            for it in agents
            for path, data in it.node.files.items()
            if data and path != LOG_KEY
        ]
        return [*files, *sorted(cluster.bucket.folders.keys() - faults.unknown_folders)]

    await cluster.wait("objects stay without references", objects)
    kept = {(it.name, each.reference) for it in agents for each in it.images()[1].listed}
    if destroyed := faults.unknown_replicas - kept:
        raise ViolationError(f"a restored backup has destroyed data: {sorted(destroyed)}")
    unknown = catalogue.reported_as(Status.UNKNOWN) if faults.has_restored else []
    for name in (PULLED, *map(unknown_name, unknown)):
        with contextlib.suppress(PrismError):
            await cluster.remove(name)
    for agent in agents:  # an interrupted pull leaves its layers in the cache, on purpose
        agent.store.spare.remove("", digest_of(PULLED_FILE.encode()))
    await cluster.wait("space is not freed", data, every_s=0.25)
