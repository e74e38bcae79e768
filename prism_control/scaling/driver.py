"""Scales the node groups to the demand, while this member is the leader.

The desired machines are committed to the replicated state before a provider is called. A new leader
compares them with the machines that the provider has, and continues. So no machine is started
twice, and none is forgotten.
"""

import asyncio
import contextlib
import logging
import random
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec.structs import replace

from prism_contract.backoff import Backoff, backoff_delay
from prism_contract.errors import PrismError
from prism_control.scaling.policy import Scaler
from prism_control.scaling.provider import ExistingMachines, Providers
from prism_control.scheduler.explanations import Outlook
from prism_control.scheduler.pending import Diagnosis
from prism_control.scheduler.views import Shape
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceChange,
    InstanceState,
    NodeGroupRow,
)
from prism_control.state.nodes import NodeState
from prism_control.state.only_copies import only_copy_of
from prism_control.state.results import Result
from prism_daemon_base.notifier import KeyedNotifier

logger = logging.getLogger(__name__)

#: Pause between two plans for the sizes of the groups.
_PLAN_S: Final = 1.0
#: How often a provider is asked which machines exist, if nothing is to change.
_LIST_S: Final = 10.0
#: With many groups or slow providers, the interval grows up to this value: on average, one provider
#: runs at a time. Clouds announce two minutes in advance that they will reclaim a machine.
_LIST_S_MAX: Final = 60.0
#: How often the node counts of groups are recorded, if nothing was decided.
_NOTE_INTERVAL_S: Final = 10.0
#: After a failure, a group gets no new machines for this time. It doubles with each failure.
_BACKOFF_S: Final = 5.0
#: The doubling stops at this time.
_BACKOFF_S_MAX: Final = 300.0


class NodeGroups:
    """Changes the node groups of the cluster. Each new leader creates a new one.

    Args:
        machine: Returns the replicated state.
        waiting: Returns the shapes for which no node has room.
        submit: Proposes a command with its approximate size.
        now_ms: Returns the time of the cluster.
        providers: Start and stop machines.
    """

    def __init__(
        self,
        machine: Callable[[], Machine],
        waiting: Callable[[], Iterable[tuple[Shape, int]]],
        submit: Callable[[Command, int], Awaitable[Result]],
        now_ms: Callable[[], int],
        providers: Providers,
    ) -> None:
        self._machine = machine
        self._waiting = waiting
        self._submit = submit
        self._now_ms = now_ms
        self._providers = providers
        self._scaler = Scaler(random.Random().random, providers.cost_max)  # noqa: S311 - for names
        #: Groups whose provider does not work. They get no new machines.
        self._failing: set[str] = set()
        #: By group: what its machines wait for, as its provider has last said.
        self._delays: dict[str, str] = {}
        #: By machine: how often it was started, and the earliest time for its next start.
        self._starts: dict[str, tuple[int, float]] = {}
        #: By group: notified when a plan has changed its machines.
        self._planned = KeyedNotifier()

    async def run(self) -> None:
        """Change the groups until cancelled. A provider that hangs delays only its own group."""
        noted_s = 0.0
        async with asyncio.TaskGroup() as tasks:
            reconcilers: dict[str, asyncio.Task[None]] = {}
            groups: dict[str, NodeGroupRow] = {}
            while True:
                removed = groups
                groups = {group.name: group for group in self._machine().node_groups()}
                if groups:
                    waiting = list(self._waiting())
                    plan = self._scaler.plan(
                        self._machine(), waiting, self._now_ms(), self._failing, self._delays
                    )
                    is_new = bool(plan.changes or plan.limits)
                    if is_new or time.monotonic() - noted_s >= _NOTE_INTERVAL_S:
                        plan = replace(plan, waiting=sum(count for _, count in waiting))
                        if is_new or self._counts_changed(plan.waiting):
                            await self._change(plan)
                        self._planned.notify_each(each.group for each in plan.changes)
                        noted_s = time.monotonic()
                for name in groups.keys() - reconcilers.keys():
                    reconcilers[name] = tasks.create_task(self._reconcile_loop(name))
                for name in reconcilers.keys() - groups.keys():
                    reconcilers.pop(name).cancel()
                    self._delays.pop(name, None)
                    tasks.create_task(self._stop_remaining(removed[name]))
                await asyncio.sleep(_PLAN_S)

    def forecast(self) -> Outlook:
        """Return a forecast of how the groups will scale for the waiting sandboxes."""
        if not self._machine().node_groups():
            return lambda _: Diagnosis()
        return self._scaler.forecast(
            self._machine(), self._waiting(), self._now_ms(), self._failing, self._delays
        )

    def _counts_changed(self, waiting: int) -> bool:
        """Whether the numbers of a group have changed since they were last noted."""
        counts = self._machine().instance_counts()
        return any(
            (*counts[group.name], waiting)
            != (group.notes[-1].counts if group.notes else (0, 0, 0, 0))
            for group in self._machine().node_groups()
        )

    async def _change(self, command: ChangeInstances) -> None:
        try:
            await self._submit(command, 128 * (1 + len(command.changes) + len(command.gone)))
        except PrismError as error:
            # The next plan repeats the change.
            logger.warning("a change of node groups was not committed: %s", error)

    async def _stop_remaining(self, removed: NodeGroupRow) -> None:
        """Stop the remaining machines of a removed group, which never registered."""
        try:
            await self._reconcile(removed, is_removed=True)
        except (PrismError, OSError) as error:
            logger.warning("a removed node group may have machines: %s: %s", removed.name, error)

    async def _reconcile_loop(self, name: str) -> None:
        """Keep reconciling the provider's machines of a group with the desired machines."""
        backoff = Backoff(_BACKOFF_S, _BACKOFF_S_MAX, jitter=0)
        list_s = 0.0
        while True:
            group = next(
                (each for each in self._machine().node_groups() if each.name == name), None
            )
            # Only `run` ends this loop: a removed group may exist again before the next plan.
            if group is not None and (self._must_act(group) or time.monotonic() >= list_s):
                begin_s = time.monotonic()
                try:
                    problem = await self._reconcile(group)
                    self._failing.discard(name)
                    end_s = time.monotonic()
                    pause_s = (end_s - begin_s) * len(self._machine().node_groups())
                    list_s = end_s + min(max(_LIST_S, pause_s), _LIST_S_MAX)
                except (PrismError, OSError) as error:
                    problem = str(error) or type(error).__name__
                    self._failing.add(name)
                if problem != (group.problem or None):
                    await self._change(ChangeInstances(problems=((name, problem or ""),)))
                if problem:
                    logger.warning("a node group has a problem: %s: %s", name, problem)
                    pause_s = backoff.next_s()
                    if name not in self._failing:
                        pause_s = min(pause_s, _LIST_S_MAX)
                    await self._back_off(group, pause_s)
                else:
                    backoff.reset()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_PLAN_S):
                    await self._planned.wait(name)

    async def _back_off(self, group: NodeGroupRow, pause_s: float) -> None:
        """Start and stop no machines for a time, but keep asking which ones will be reclaimed.

        A cloud that cannot start machines for lack of capacity is likely to reclaim others.
        """
        while pause_s > _LIST_S_MAX:
            await asyncio.sleep(_LIST_S_MAX)
            pause_s -= _LIST_S_MAX
            with contextlib.suppress(PrismError, OSError):  # the group has a problem already
                await self._mark_ending(group, await self._providers.existing(group))
        await asyncio.sleep(pause_s)

    def _must_act(self, group: NodeGroupRow) -> bool:
        """Whether a machine has to be started or stopped, as far as the state knows."""
        machine = self._machine()
        return any(
            row.state is InstanceState.STOPPING
            # For a new leader, this includes the machines that are already starting.
            or (row.name not in self._starts and machine.node(row.name) is None)
            # The provider may have reclaimed the machine. The exception is a LOST node that is kept
            # only for its data, because it can stay for a long time.
            or (
                (node := machine.node(row.name)) is not None
                and node.state is not NodeState.READY
                and (node.state, row.state) != (NodeState.LOST, InstanceState.LEAVING)
            )
            for row in machine.instances()
            if row.group == group.name
        )

    def _may_start(self, name: str) -> bool:
        """Whether to start a machine now. Repeated starts of one machine back off."""
        count, retry_at_s = self._starts.get(name, (0, 0.0))
        if time.monotonic() < retry_at_s:
            return False
        pause_s = backoff_delay(count, _BACKOFF_S, _BACKOFF_S_MAX)
        self._starts[name] = count + 1, time.monotonic() + pause_s
        return True

    def _warn_of_data_loss(self, names: Iterable[str]) -> None:
        """Log the data that is lost with machines that their provider reclaims."""
        machine = self._machine()
        nodes = [node for name in names if (node := machine.node(name)) is not None]
        if nodes:
            copies = machine.only_copies()
            for node in nodes:
                if only_copies := copies.on(node):
                    logger.warning(
                        "node %s is taken away with %s", node.name, only_copy_of(only_copies)
                    )

    async def _mark_ending(self, group: NodeGroupRow, existing: ExistingMachines) -> None:
        """Commit which machines of a group the provider has announced to reclaim."""
        ending = [
            InstanceChange(name, group.name, InstanceState.ENDING, "its provider will take it away")
            for name in sorted(existing.ending)
            if (row := self._machine().instance(name)) is not None
            and row.group == group.name
            and row.state not in (InstanceState.ENDING, InstanceState.STOPPING)
        ]
        if ending:
            await self._change(ChangeInstances(tuple(ending)))
            self._warn_of_data_loss(each.name for each in ending)

    async def _reconcile(self, group: NodeGroupRow, *, is_removed: bool = False) -> str | None:
        """Start and stop machines once, and return why one cannot start."""
        existing = await self._providers.existing(group)
        machine = self._machine()
        if not is_removed and any(
            each.name == group.name
            and (each.provider, each.options) != (group.provider, group.options)
            for each in machine.node_groups()
        ):
            # The group has changed during the call. If a machine started at the old location, the
            # provider would never list or stop it.
            return None
        rows = {row.name: row for row in machine.instances() if row.group == group.name}
        # If the group was removed, these machines belong to a new group with the same name.
        foreign = set(rows) if is_removed else set()
        if is_removed:
            rows = {}
        wanted = {name for name, row in rows.items() if row.state is not InstanceState.STOPPING}
        if not is_removed:
            self._delays[group.name] = existing.delay
            await self._mark_ending(group, existing)
        alive = {node.name: node for node in machine.nodes() if node.state is not NodeState.LOST}
        # A node that has registered, but is now silent and not listed, was reclaimed. It does not
        # come back.
        lost = {
            name
            for name in wanted - existing.names
            if (node := machine.node(name)) is not None and node.state is not NodeState.READY
        }
        gone = lost | {name for name in rows.keys() - wanted if name not in existing.names}
        if gone:
            self._warn_of_data_loss(lost)
            await self._change(ChangeInstances(gone=tuple(sorted(gone))))
            # The provider can clean up these machines now, if the change was committed.
            wanted -= {name for name in lost if machine.instance(name) is None}
        missing = {
            name for name in wanted - existing.names - lost - alive.keys() if self._may_start(name)
        }
        failure: PrismError | OSError | None = None
        if missing:
            logger.info("starting nodes", extra={"group": group.name, "nodes": len(missing)})
            try:
                await self._providers.start(group, missing)
            except (PrismError, OSError) as error:
                # Stop the other machines first: they may use the quota that the start needs.
                failure = error
        self._starts = {name: starts for name, starts in self._starts.items() if name not in gone}
        # Also stop machines that have no row any more. But never stop one that runs sandboxes.
        extra = {
            name
            for name in (existing.names | existing.ended) - wanted - foreign
            if (name in rows or re.fullmatch(f"{re.escape(group.name)}-[0-9a-f]{{8}}", name))
            and not (name in alive and machine.sandboxes_on(alive[name].id))
        }
        if group.may_lack_machines:
            if forgotten := (extra & existing.names) - rows.keys():
                extra -= forgotten
                logger.warning(
                    "the control plane has forgotten machines, which may have the only copy of "
                    "data: save that, and stop them at the provider",
                    extra={"group": group.name, "nodes": " ".join(sorted(forgotten))},
                )
            else:
                await self._change(ChangeInstances(all_known=(group.name,)))
        if extra - rows.keys():
            # Prove leadership with an empty commit. A replaced leader may not know that it was
            # replaced, nor know the machines of the new leader.
            await self._submit(ChangeInstances(), 128)
        if extra:
            logger.info("stopping nodes", extra={"group": group.name, "nodes": len(extra)})
            await self._providers.stop(group, extra)
        if failure is not None:
            raise failure
        return existing.problem or None
