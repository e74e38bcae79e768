"""The leader's task that adds the new steps of histories to the catalogue (docs/adr/0200).

Nodes report in their heartbeats which histories are due. The histories of one node share a lease
and a commit.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, cast

from msgspec.structs import replace
from prism.agent.v1 import steps_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import PrismError
from prism_contract.image_names import SNAPSHOT, add_owner
from prism_contract.limits import AMOUNT_MAX, MIB, SNAPSHOT_BLOBS_MAX
from prism_control.api import records
from prism_control.api.agent_answers import WrongAnswerError
from prism_control.api.agent_calls import AGENT_TIMEOUT_S, call_agent, call_options
from prism_control.api.context import ApiContext, commit
from prism_control.api.histories.steps import steps_of
from prism_control.api.projects.quota import StoredQuota
from prism_control.api.snapshots.saving import set_snapshot_origin
from prism_control.encoding.rows import assignment_proto
from prism_control.state.model import SandboxRow, is_placed
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import HistoryVersion, Kind, RemoveNames, SaveHistories, Steps
from prism_control.state.results import HistoriesSaved
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import OnNodeLoss
from prism_daemon_base.objects import object_reference

logger = logging.getLogger(__name__)

#: Maximum histories in one commit, and the maximum size of their specs.
_BATCH_MAX, _BATCH_BYTES_MAX = 200, MIB
#: Timeout for a save, for which the node syncs its disk.
_SAVE_TIMEOUT_S: Final = 120.0
#: Pause after a failure.
_RETRY_S: Final = 1.0
#: A history gets no new version while the last one waits for its replica, at most for this time.
_REPLICA_WAIT_MS: Final = 30_000
#: Interval between two searches for old versions, and how long the remaining quota is cached.
_PRUNE_INTERVAL_S, _QUOTA_CACHE_S = 1.0, 5.0
#: Maximum size of a node's description of one version, without the spec.
_ANSWER_BYTES_MAX: Final = 16 * 1024


class HistoryKeeper:
    """Adds versions of histories, and removes the old ones. Each new leader creates a new one.

    Args:
        api: The API context of this control node.
        is_replicating: Takes an object reference; returns whether the object is being replicated.
    """

    def __init__(self, api: ApiContext, is_replicating: Callable[[str], bool]) -> None:
        self._api = api
        self._is_replicating = is_replicating
        self._quota = StoredQuota(api)
        #: Ids of the sandboxes whose histories may have old versions.
        self._to_prune = set(api.machine().catalogue.history_ids())
        #: For each project: the monotonic time of the measurement, and the remaining quota in
        #: bytes.
        self._remaining_quotas: dict[str, tuple[float, int]] = {}

    async def run(self) -> None:
        """Work until cancelled."""
        memory, saving = self._api.memory, dict[str, asyncio.Task[None]]()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._prune())
            while True:
                await memory.has_due_histories.wait()
                memory.has_due_histories.clear()
                saving = {key: task for key, task in saving.items() if not task.done()}
                for node_id in memory.due_histories.keys() - saving.keys():
                    saving[node_id] = group.create_task(self._serve(node_id))

    async def _serve(self, node_id: str) -> None:
        """Save the histories of a node. After a failure, its next heartbeat names them again."""
        due = self._api.memory.due_histories
        while (wanted := due.pop(node_id, None)) is not None:
            try:
                await self._save(self._api.machine().find_node(node_id), *wanted)
            except PrismError as error:
                logger.info("the histories of node %s are not saved: %s", node_id, error)
                await asyncio.sleep(_RETRY_S)

    async def _save(self, node: NodeRow, urgent: Sequence[str], others: Sequence[str]) -> None:
        api, refusals, chosen, size = self._api, dict[str, str](), list[SandboxRow](), 0
        for key in dict.fromkeys(
            (*urgent, *(each for each in others if not self._awaits_replica(each)))
        ):
            row = api.machine().sandbox_by_id(key)
            if (
                row is None
                or not (row.spec.history_ms and is_placed(row))
                or row.node_id != node.id
            ):
                refusals[key] = "the sandbox is not on this node any more"
            elif len(chosen) < _BATCH_MAX and size < _BATCH_BYTES_MAX:
                chosen.append(row)
                size += spec_bytes(row.spec)
        if chosen:
            refusals |= await self._commit(node, chosen)
        if refusals:
            # Discard the old list, because the node answers with a new one.
            api.memory.due_histories.pop(node.id, None)
            request = steps_pb2.ConfirmHistoriesRequest(refusals=refusals)
            call = steps_of(api, node).ConfirmHistories(request, **call_options(AGENT_TIMEOUT_S))
            await call_agent(call, node.name)

    def _awaits_replica(self, sandbox_id: str) -> bool:
        """Return whether a new version should wait, because the last one is still replicating."""
        machine = self._api.machine()
        for last in machine.catalogue.versions(sandbox_id)[-1:]:
            is_recent = time.time_ns() // 1_000_000 < last.create_ms + _REPLICA_WAIT_MS
            return is_recent and machine.replica_count(last) < last.copies
        return False

    async def _commit(self, node: NodeRow, sandboxes: list[SandboxRow]) -> dict[str, str]:
        """Add a version of some histories. Return `ConfirmHistoriesRequest.refusals`."""
        api, machine = self._api, self._api.machine()
        remaining_bytes = await self._measure_remaining_quotas({row.project for row in sandboxes})
        async with records.leased(api) as lease:
            request = steps_pb2.SaveHistoriesRequest(room_bytes=remaining_bytes)
            places = {row.id: (2 * number, row) for number, row in enumerate(sandboxes)}
            for key, (part, row) in places.items():
                name = object_reference(
                    machine.image_owner(row.project), lease, part, is_snapshot=True
                )
                request.names[key] = name.removeprefix(SNAPSHOT)
            call = steps_of(api, node).SaveHistories(request, **call_options(_SAVE_TIMEOUT_S))
            versions = []
            for saved in (await call_agent(call, node.name)).histories:
                key = saved.snapshot.sandbox_id
                if key not in places or saved.snapshot.name != request.names[key]:
                    raise WrongAnswerError(
                        f"node {node.name} saved a history that was not requested"
                    )
                versions.append(self._version(node, lease, *places.pop(key), saved))
            size = sum(each.row.row_bytes for each in versions)
            result = await commit(api, SaveHistories(lease, tuple(versions)), size)
        rows = api.machine().catalogue.rows
        for added in filter(None, (rows.get(each.row.reference) for each in versions)):
            api.memory.mark_for_replication((added.reference, added.parent))
            self._to_prune.add(added.sandbox_id)
        outcomes = zip(versions, cast("HistoriesSaved", result).refusals, strict=True)
        return {it.row.sandbox_id: why for it, why in outcomes if why != HistoriesSaved.AGAIN}

    def _version(
        self, node: NodeRow, lease: str, part: int, row: SandboxRow, saved: steps_pb2.SavedHistory
    ) -> HistoryVersion:
        """Return a version. The node only describes the data; the leader sets all other fields."""
        machine, snapshot = self._api.machine(), saved.snapshot
        _check(node, snapshot)
        snapshot.id, snapshot.kind = row.id, snapshot_pb2.SNAPSHOT_KIND_HISTORY
        snapshot.sandbox_name = row.name
        snapshot.ClearField("expire_time")
        snapshot.spec.CopyFrom(assignment_proto(row, with_spec=True).spec)
        set_snapshot_origin(machine, row, snapshot)
        # This name is invalid in client requests, so clients cannot overwrite or remove it.
        owner, history = machine.image_owner(row.project), snapshot.history
        name = add_owner(owner, f"{SNAPSHOT}{row.id}.{lease}")
        save = records.snapshot_save(self._api, lease, name, snapshot, node, part)
        files = history.files_step if history.HasField("files_step") else -1
        steps = Steps(
            history.first_step, history.last_step, files, history.commands, history.failed_commands,
            history.steps_with_files,
            history.last_exit_code if history.HasField("last_exit_code") else None,
            row.name, snapshot.image, row.spec.labels, row.create_ms, row.spec.history_ms,
        )  # fmt: skip
        earlier = machine.catalogue.versions(row.id)
        needed = 2 if row.spec.on_node_loss is OnNodeLoss.RESTORE else 1
        version = replace(
            save.rows[0], kind=Kind.HISTORY, sandbox_id=row.id, steps=steps,
            previous=earlier[-1].reference if earlier else "",
            copies=max(self._api.copies_wanted, needed),
        )  # fmt: skip
        return HistoryVersion(saved.generation, version, save.base)

    async def _measure_remaining_quotas(self, projects: Iterable[str]) -> dict[str, int]:
        """Return the remaining snapshot quota of each of these projects that has such a quota."""
        machine, now_s, remaining = self._api.machine(), time.monotonic(), {}
        self._remaining_quotas = {
            key: it for key, it in self._remaining_quotas.items() if now_s < it[0] + _QUOTA_CACHE_S
        }
        for project in projects:
            row = machine.project(project)
            if row is not None and row.quota.snapshot_bytes:
                if project not in self._remaining_quotas:
                    used = await self._quota.measure(machine, project, images=False)
                    self._remaining_quotas[project] = (
                        now_s,
                        row.quota.snapshot_bytes - used.snapshot_bytes,
                    )
                remaining[project] = max(0, self._remaining_quotas[project][1])
        return remaining

    async def _prune(self) -> None:
        """Remove the names of the versions that later ones have replaced."""
        while True:
            await asyncio.sleep(_PRUNE_INTERVAL_S)
            machine, old = self._api.machine(), list[str]()
            for key in tuple(self._to_prune):
                versions = machine.catalogue.versions(key)
                if len({row.steps.first for row in versions}) == len(versions):
                    self._to_prune.remove(key)
                # Skip versions that are being replicated. Otherwise a history that grows fast would
                # never get its second replica.
                references = (row.reference for row in machine.superseded_versions(key))
                old += (each for each in references if not self._is_replicating(each))
            if old := old[: 5 * _BATCH_MAX]:
                with contextlib.suppress(PrismError):
                    # After a failure, the next pass finds these versions again.
                    await commit(self._api, RemoveNames(tuple(old)), 128 * len(old))
                self._api.memory.has_garbage.set()


def _check(node: NodeRow, snapshot: snapshot_pb2.Snapshot) -> None:
    history = snapshot.history
    counts = history.commands, history.failed_commands, history.steps_with_files
    files = history.files_step if history.HasField("files_step") else history.last_step
    is_valid = (
        0 <= history.first_step <= files <= history.last_step <= AMOUNT_MAX
        and all(0 <= each <= history.last_step - history.first_step + 1 for each in counts)
        and 0 <= snapshot.data_bytes <= AMOUNT_MAX
        and len(snapshot.layers) <= SNAPSHOT_BLOBS_MAX
        and snapshot.ByteSize() <= _ANSWER_BYTES_MAX
    )
    if not is_valid:
        raise WrongAnswerError(f"node {node.name} has sent an invalid description of a history")
