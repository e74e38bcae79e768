"""Known bugs of saved data. Most are races that an earlier design had."""

from random import Random
from typing import Any

from msgspec.structs import replace
from prism.agent.v1 import steps_pb2

from prism_agent.data.images.store import ImageStore
from prism_agent.data.logs import drafts
from prism_agent.data.logs.store import LogStore
from prism_agent.sandboxes.fence import Fence
from prism_agent.sandboxes.history import pages
from prism_contract.errors import PrismError
from prism_control.data.collector import Collector
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories import recoveries
from prism_control.scheduler.logs import LogPlanner
from prism_control.state.catalogue import Catalogue, Status
from prism_control.state.objects import SavedRow
from prism_control.state.only_copies import OnlyCopies
from prism_control.state.tables import Tables
from tests.sim.data.run import run_data
from tests.sim.data.steps import NODES, Step
from tests.sim.mutant import Mutant, collect
from tests.sim.run import Result

DATA_MUTANTS: list[Mutant] = []
known_bug = collect(DATA_MUTANTS, run_data)
#: Uses only the seeds that have histories.
history_bug = collect(DATA_MUTANTS, lambda number: run_data(3 * number + 1))


@known_bug("data: a create does not pin", 100, Tables, "create_sandbox")
def _no_pin(original: Any, self: Tables, row: Any, index: Any) -> Any:
    return original(self, row if "fork-of-" in row.spec.image else replace(row, pin=""), index)


@known_bug("data: a snapshot does not keep its image", 100, Catalogue, "add")
def _no_parent(original: Any, self: Catalogue, row: SavedRow) -> None:
    original(self, replace(row, parent=""))


@known_bug("data: a fork does not pin the image of its original", 100, Tables, "_update_pins")
def _fork_forgets(original: Any, self: Tables, row: Any, fresh: Any) -> Any:
    has_started = "fork-of-" in fresh.spec.image and fresh.ready_ms
    return original(self, row, replace(fresh, pin="") if has_started else fresh)


@known_bug("data: a lease does not pin", 300, Catalogue, "begin_lease")
def _lease_without_pin(
    original: Any, self: Catalogue, series: str, holder: str, pin: str, salt: str
) -> Any:
    return original(self, series, holder, "", salt)


@known_bug("data: the collector ignores leases", 300, Catalogue, "status")
def _leased_is_garbage(original: Any, self: Catalogue, reference: str) -> Status:
    status = original(self, reference)
    return Status.TOMBSTONE if status is Status.LEASED else status


@known_bug("data: a replaced image is not collected", 20, Catalogue, "add")
def _replaced_stays(original: Any, self: Catalogue, row: SavedRow) -> None:
    if row.is_named:
        self.pin(self._names.get(row.name, ""))
    original(self, row)


@known_bug("data: of two saves to a name, the first one stays", 100, Catalogue, "add")
def _first_wins(original: Any, self: Catalogue, row: SavedRow) -> None:
    original(self, replace(row, is_named=False) if row.name in self._names else row)


@known_bug("data: a node keeps images without names", 20, ImageStore, "expire")
def _nameless_stays(original: Any, self: ImageStore) -> None:
    pass


@known_bug("data: a cancelled save keeps its lease", 100, Collector, "_end_leases")
async def _leases_stay(original: Any, self: Collector) -> None:
    pass


@known_bug("data: a restored backup destroys unknown objects", 100, Catalogue, "status")
def _unknown_is_garbage(original: Any, self: Catalogue, reference: str) -> Status:
    status = original(self, reference)
    return Status.TOMBSTONE if status is Status.UNKNOWN else status


@known_bug("data: a drain does not wait for replicas", 300, OnlyCopies, "on")
def _nothing_is_lost(original: Any, self: OnlyCopies, node: Any) -> list[str]:
    return []


@known_bug("data: each node may read each object", 20, CopyTable, "needs")
def _needs_all(original: Any, self: CopyTable, machine: Any, node_id: str, **more: Any) -> Any:
    everything = {each: ["any"] for each in machine.catalogue.rows}
    return everything | original(self, machine, node_id, **more)


@history_bug("data: an answer does not wait for a second copy", 100, LogStore, "wait_for_copies")
async def _early_answer(original: Any, *_: object) -> None:
    pass


def answer_late(seed: int) -> Result:
    """Let the step of a lost node reach its replica after the recovery has read that."""
    steps = [Step(it, waits=True) for it in ("record", "write")]
    steps += Step("stall", version=2, lasts_s=5), Step("write")
    return run_data(seed, [*steps, Step("lose", 0.1, version=2, lasts_s=15)])


fence_bug = collect(DATA_MUTANTS, answer_late)


@fence_bug("data: an old node answers after the recovery", 20, Fence, "confirm")
async def _no_fence(original: Any, *_: object) -> None:
    pass


def lose_after_reads(seed: int) -> Result:
    """Lose a node whose last steps have changed nothing, and so have no second copy."""
    kinds = ("record", "write", "look", "look", "look", "lose")
    return run_data(seed, [Step(it, version=1, waits=True) for it in kinds])


reads_bug = collect(DATA_MUTANTS, lose_after_reads)


@reads_bug("data: a recovery uses the numbers of lost steps again", 20, recoveries, "ResumeHistory")
def _no_skip(original: Any, *arguments: Any, **more: Any) -> Any:
    return replace(original(*arguments, **more), skipped=0)


def go_on_alone(seed: int) -> Result:
    """Answer without a second place, and lose the writer before the other nodes return."""
    steps = [Step(it, waits=True) for it in ("record", "write")]
    steps += (Step("lose_node", node=it, lasts_s=20) for it in NODES[1:])
    return run_data(seed, [*steps, Step("write", waits=True), Step("lose_node", lasts_s=40)])


alone_bug = collect(DATA_MUTANTS, go_on_alone)


@alone_bug("data: a replica that answers have left behind is trusted", 20, LogPlanner, "plan")
def _never_behind(original: Any, *arguments: Any, **options: Any) -> Any:
    return replace(original(*arguments, **options), behind=())


def lose_both_replicas(seed: int) -> Result:
    """Lose a replica, and then the writer while the new replica is slow. Few seeds do that."""
    writer, replica, third = Random(seed).sample(NODES, 3)
    steps = [Step(it, node=writer, waits=True) for it in ("record", "write")]
    steps += Step("stall", node=third, lasts_s=3), Step("lose_node", node=replica, lasts_s=20)
    return run_data(seed, [*steps, Step("lose_node", 1.5, node=writer, lasts_s=20)])


replica_bug = collect(DATA_MUTANTS, lose_both_replicas)


@replica_bug("data: a replica is promoted before it has caught up", 100, LogPlanner, "plan")
def _early_holder(
    original: Any, self: LogPlanner, log: Any, progress: Any, *more: Any, **options: Any
) -> Any:
    return original(self, log, progress._replace(caught_up=log.joining), *more, **options)


@replica_bug("data: a recovery reads a replica that is not in sync", 100, recoveries, "log_of")
def _any_replica(original: Any, *arguments: Any) -> Any:
    log = original(*arguments)
    return replace(log, holders=(*log.places, *log.stale))


@history_bug("data: a recovery gives up while the store is away", 100, recoveries, "DelayHistory")
def _gives_up(original: Any, key: str, epoch: int, why: str, is_final: bool = False) -> Any:
    return original(key, epoch, why, is_final or "object store does not answer" in why)


@history_bug("data: a recovery skips a log that is away", 20, recoveries.Recoveries, "_read")
async def _unreachable_is_empty(original: Any, *arguments: Any) -> Any:
    try:
        return await original(*arguments)
    except PrismError:
        return steps_pb2.StreamSummary()


def return_late(seed: int) -> Result:
    """Let a lost node return with a step that its sandbox has gone on without."""
    steps = [Step(it, waits=True) for it in ("record", "write")]
    steps += Step("stall", version=3, lasts_s=1), Step("write")
    return run_data(seed, [*steps, Step("lose", 0.1, version=3, lasts_s=5)])


late_bug = collect(DATA_MUTANTS, return_late)


@late_bug("data: the late steps of a lost node count", 100, pages, "entries_in")
def _no_end(original: Any, log: Any, stream: Any) -> Any:
    return log.entries(stream.id)


@history_bug("data: a compacted log lacks a history that is kept", 300, drafts, "has_bit")
def _wrong_stream(original: Any, removed: bytes, position: int) -> bool:
    return original(removed, position + 1)
