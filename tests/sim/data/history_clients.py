"""Clients of sandboxes with histories. They tell the model what they see."""

import asyncio
import contextlib
import itertools
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from prism.history.v1 import history_pb2 as pb
from prism.history.v1 import history_pb2_grpc
from prism.sandbox.v1.sandbox_pb2 import ON_NODE_LOSS_RESTORE

from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_contract.causes import HISTORY_UNREACHABLE
from prism_contract.errors import PrismError
from prism_contract.image_names import SNAPSHOT, step_name
from prism_control.data.histories.protection import has_second_copy
from prism_control.state.histories import HistoryRow
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState, is_recovering_from_history
from tests.sim.data.channels import Channel
from tests.sim.data.clients import Clients, now_s
from tests.sim.data.cluster import SimCluster, call
from tests.sim.data.history_model import History
from tests.sim.data.leader import LEADER
from tests.sim.data.model import Files, Span, ViolationError
from tests.sim.data.processes import running_loop
from tests.sim.data.steps import NODES, PULLED, Step

_HISTORIES: Final = history_pb2_grpc.HistoryServiceStub(Channel(LEADER))
#: The client of a sandbox makes one of these calls at a time.
_SERIAL_KINDS: Final = frozenset({"look", "write", "burst", "save", "load", "rewind"})
KINDS: Final = _SERIAL_KINDS | {"record", "show", "end", "idle"}
#: The commands of a burst.
_BURST: Final = 8


def _has_only_copy(machine: Machine, history: HistoryRow, node_id: str) -> bool:
    objects = [
        *filter(None, map(machine.catalogue.rows.get, (*history.references, history.origin[1])))
    ]
    logs = (machine.histories.logs.find(it.log_id) for it in (*history.streams, *objects))
    has_log = any(it and it.in_sync.holders == (node_id,) for it in logs)
    return has_log or not all(has_second_copy(machine, it) for it in objects)


class HistoryClients:
    """Has a method for each of `KINDS`."""

    def __init__(self, cluster: SimCluster, clients: Clients) -> None:
        self._cluster = cluster
        self._clients = clients
        self.all: list[History] = []
        #: The nodes that were lost so far.
        self.losses = 0
        #: The sandboxes that were deleted, or of which nothing is expected any more.
        self._ended: set[History] = set()
        #: Those that have lost data for which there was no second place. Their calls may fail.
        self._alone: set[History] = set()
        self._turns = defaultdict[History, asyncio.Lock](asyncio.Lock)
        #: The names of all snapshots that may exist, and the latest one of each sandbox.
        self._snapshots: list[str] = []
        self._saved: dict[History, tuple[str, Files]] = {}
        self._numbers = itertools.count()

    def _choose(self, step: Step) -> History | None:
        created = [each for each in self.all if each.id]
        return created[-1 - step.sandbox % len(created)] if created else None

    def _row(self, history: History) -> Any:
        return self._cluster.machine.sandbox(history.name)

    def node_of(self, step: Step) -> str:
        """Return the node for a fault: mostly that of a sandbox with a history."""
        history = self._choose(step) if step.version else None
        row = history and self._row(history)
        return (row and row.node_name) or step.node

    def recovering(self) -> list[str]:
        """Return the sandboxes with answers that wait for their recovery."""
        rows = (self._row(each) for each in self.all if each.states and each not in self._ended)
        return [f"{it.name} {it.message}" for it in rows if is_recovering_from_history(it)]

    def disk_ends(self, node_id: str) -> None:
        """Allow errors for the sandboxes of which it is on record that they need a node."""
        self._saved.clear()
        machine = self._cluster.machine
        has_had_faults = len(self._clients.model.faults) > 1
        for each in self.all:
            if (row := machine.histories.rows.get(each.id)) is None:
                self._ended.add(each)
            elif has_had_faults and _has_only_copy(machine, row, node_id):
                self._alone.add(each)

    async def perform(self, step: Step) -> None:
        if step.kind == "record":
            await self._record(step)
        elif (history := self._choose(step)) is not None and history not in self._ended:
            is_serial = step.kind in _SERIAL_KINDS
            async with self._turns[history] if is_serial else contextlib.nullcontext():
                with self._attempt(step.kind, history):
                    await getattr(self, step.kind)(history, step)

    @contextlib.contextmanager
    def _attempt(self, what: str, history: History) -> Iterator[None]:
        """The block may fail only in a fault, or if the sandbox ends or starts again."""
        begin = now_s()
        before = self._row(history)
        try:
            yield
        except PrismError as error:
            if history in self._alone:
                self._ended.add(history)
            if history not in self._ended:
                row = self._row(history)
                text = f"{history.name} {error.reason}: {error}"
                if row.state is SandboxState.FAILED:
                    raise ViolationError(f"a sandbox has failed for good: {text}") from None
                if row.state is SandboxState.READY and row.ready_ms == before.ready_ms:
                    self._clients.model.check_failure(what, Span(begin, now_s()), text)
        else:
            self._clients.counts[what] += 1

    async def _record(self, step: Step) -> None:
        """Create a sandbox. Its name may be removed meanwhile, so it need not start."""
        rows = self._cluster.machine.catalogue.rows.values()
        names = [PULLED, *(row.name for row in rows if row.is_listed and row.is_durable)]
        self.all.append(history := History(f"h{len(self.all)}"))
        spec = {"on_node_loss": ON_NODE_LOSS_RESTORE, "history": {"seconds": 1}}
        try:
            name = names[step.version % len(names)]
            await self._cluster.create(history.name, name, step.node, **spec)
            await self._run(history)
        except PrismError:
            self._ended.add(history)
        history.id = row.id if (row := self._row(history)) else ""

    async def _run(self, history: History, file: str = "") -> None:
        """List the files of a sandbox, and then write one, if it has a name."""
        await self._cluster.wait_for_start(
            history.name,
            lambda: history in self._ended or (history in self._alone and self._is_stuck(history)),
        )
        agent, key = self._cluster.find(history.name)
        sandbox = agent.running(key)

        async def run() -> tuple[int, Files]:
            await agent.recording.admit(sandbox)
            found = agent.files(key, with_data=False)
            number = agent.recording.write(sandbox, file)
            await agent.recording.release(sandbox)
            return number, found

        try:
            task = running_loop().create_task(run(), context=agent.context.copy())
            history.answered(*await agent.answer(task), file)
        except PrismError:
            if file:
                history.unanswered(file)
            raise

    def _is_stuck(self, history: History) -> bool:
        return self._row(history).reason == HISTORY_UNREACHABLE

    async def idle(self, history: History, step: Step) -> None:
        """Do nothing. The step has a long pause."""

    async def look(self, history: History, step: Step) -> None:
        """Read all files."""
        await self._run(history)
        row = self._row(history)
        try:
            history.check_files(await self._cluster.read(history.name))
        except DataUnavailableError as error:
            # No fault excuses this after a recovery.
            if row.recovery and row.recovery.pin and self._row(history) == row:
                raise ViolationError(f"a sandbox cannot read its files: {error}") from None
            raise

    async def write(self, history: History, step: Step) -> None:
        await self._run(history, f"w{next(self._numbers)}")

    async def burst(self, history: History, step: Step) -> None:
        """Run several commands quickly."""
        for _ in range(_BURST):
            await self.write(history, step)
            await asyncio.sleep(0.03)

    async def save(self, history: History, step: Step) -> None:
        """Take a snapshot with a name."""
        await self._run(history)
        self._snapshots.append(name := f"n{next(self._numbers)}")
        placed_epoch = self._row(history).placed_epoch
        await self._cluster.snapshot(history.name, SNAPSHOT + name)
        if (row := self._row(history)) and row.placed_epoch == placed_epoch:
            self._saved[history] = name, history.states[max(history.states)].files

    async def load(self, history: History, step: Step) -> None:
        """Restore the latest snapshot with a name."""
        await self._run(history)
        if history in self._saved:
            await self._restore(history, *self._saved[history])

    async def rewind(self, history: History, step: Step) -> None:
        """Restore a step."""
        await self._run(history)
        number = [*history.states][-1 - step.version % len(history.states)]
        await self._restore(history, step_name(history.id, number), history.states[number].files)

    async def _restore(self, history: History, snapshot: str, files: Files) -> None:
        try:
            await self._cluster.restore(history.name, snapshot)
        except PrismError:
            history.restored(files, is_certain=False)
            await asyncio.sleep(self._cluster.late_s)
            raise
        history.restored(files, is_certain=True)

    async def show(self, history: History, step: Step) -> None:
        """List the steps, and start a sandbox from one of them."""
        async with self._turns[history]:
            await self._run(history)
        begin = now_s()
        states = {**history.states}
        placed_epoch = self._row(history).placed_epoch
        steps = list[pb.Step]()
        request = pb.ListStepsRequest(sandbox=history.id, page_size=8)

        def has_stayed() -> bool:
            return history not in self._ended and self._row(history).placed_epoch == placed_epoch

        while True:
            page = await call(_HISTORIES.ListSteps, request)
            steps = [*steps, *page.steps]
            request.page_token = page.next_page_token
            if not page.next_page_token:
                break
        is_whole = (
            history not in self._alone
            and has_stayed()
            and not self._clients.model.may_fail(Span(begin, now_s()))
        )
        history.check_list(steps, states if is_whole else {})
        if with_files := [each for each in steps if each.number in states and not each.gap]:
            chosen = running_loop().random.choice(with_files)
            copy = self._clients.new_sandbox()
            await self._cluster.create(copy, SNAPSHOT + chosen.snapshot, step.node)
            try:
                await self._cluster.wait_for_start(copy)
                files = await self._cluster.read(copy)
            except PrismError:
                if not self._clients.has_ended(copy):
                    raise
            else:
                if has_stayed():
                    history.check_step(chosen, states[chosen.number], files)

    async def end(self, history: History, step: Step) -> None:
        """Delete a sandbox, and remove its history or let that expire."""
        self._ended.add(history)
        await self._cluster.delete(history.name)
        if step.version % 3:
            await call(_HISTORIES.DeleteHistory, pb.DeleteHistoryRequest(sandbox=history.id))

    async def check_and_remove(self) -> None:
        """After the last fault: check that each sandbox works, and remove it with its history."""
        random = running_loop().random
        for history in self.all:
            step = Step("end", node=random.choice(NODES), version=random.randrange(6))
            for kind in () if history in self._ended else ("look", "write", "show"):
                try:
                    await getattr(self, kind)(history, step)
                except PrismError as error:
                    if history in self._alone:
                        break
                    text = f"{history.name} {error.reason}: {error}"
                    raise ViolationError(f"{kind} fails when all is back: {text}") from None
            with contextlib.suppress(PrismError):
                await self.end(history, step)
        for name in self._snapshots:
            with contextlib.suppress(PrismError):
                await self._cluster.remove(SNAPSHOT + name)
