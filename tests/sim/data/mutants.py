"""Known bugs of saved data. Most are races that an earlier design had."""

import asyncio
from typing import Any

from msgspec.structs import replace

from prism_agent.data.images.store import ImageStore
from prism_agent.sandboxes.history.histories import Histories
from prism_control.api.copies.table import CopyTable
from prism_control.api.histories import service
from prism_control.node.collector import Collector
from prism_control.state import histories
from prism_control.state.catalogue import Catalogue, Status
from prism_control.state.objects import SavedRow
from prism_control.state.only_copies import OnlyCopies
from prism_control.state.tables import Tables
from tests.sim.data.run import run_data
from tests.sim.mutant import Mutant, collect

DATA_MUTANTS: list[Mutant] = []
known_bug = collect(DATA_MUTANTS, run_data)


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


@known_bug("data: a node keeps images without names", 20, ImageStore, "delete_unused")
async def _nameless_stays(original: Any, self: ImageStore) -> None:
    await asyncio.Event().wait()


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


@known_bug("data: a sync does not wait for a second replica", 20, service, "_is_replicated")
def _always_safe(original: Any, *_: object) -> bool:
    return True


@known_bug("data: a sandbox may go on from an abandoned step", 300, histories, "roll_back")
def _any_branch(original: Any, tables: Tables, row: Any, cause: str, why: str) -> Any:
    earlier = row.recovery and replace(row.recovery, next_step=0)
    return original(tables, replace(row, recovery=earlier), cause, why)


@known_bug("data: a lost node adds steps", 300, histories, "_check")
def _any_node(original: Any, tables: Tables, lease: str, sandbox: Any, version: Any) -> str:
    refusal = original(tables, lease, sandbox, version)
    return "" if "not on this node" in refusal else refusal


@known_bug("data: each step is committed at once", 100, Histories, "mark_unsaved")
def _always_urgent(original: Any, self: Histories, recorder: Any) -> None:
    original(self, recorder)
    self._urgent[recorder.handle.record.sandbox_id] = None
    self.on_due()
