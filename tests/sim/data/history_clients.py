"""Clients of sandboxes with histories. They tell the model what they see, and what is committed."""

import asyncio
import contextlib
import itertools
from collections.abc import Iterator
from random import Random
from typing import Final

from prism.history.v1 import history_pb2 as pb
from prism.history.v1 import history_pb2_grpc
from prism.sandbox.v1.sandbox_pb2 import ON_NODE_LOSS_RESTORE

from prism_contract.errors import NotFoundError, PrismError, SandboxGoneError, SandboxRestoredError
from prism_contract.image_names import SNAPSHOT
from prism_control.state import commands
from prism_control.state.model import SandboxState
from prism_control.state.objects import SaveHistories
from tests.sim.data.channels import Channel
from tests.sim.data.clients import Clients, now_s
from tests.sim.data.cluster import SimCluster, call
from tests.sim.data.history_model import History
from tests.sim.data.leader import LEADER
from tests.sim.data.model import Span, ViolationError
from tests.sim.data.processes import running_loop
from tests.sim.data.steps import NODES, PULLED, Step

_HISTORIES: Final = history_pb2_grpc.HistoryServiceStub(Channel(LEADER))
#: As in `steps`. "lose" and "restart_agent" are faults.
_PHRASES: Final = (
    *("write", "write. write", "burst.", "sync", "write. sync", "show", "record", "end"),
    *("write. sync. write lose", "write. sync lose", "write. lose write", "write. sync. lose."),
    "write. sync. write. show lose. write. write. lose",
    *("write. write restart_agent. sync", "sync. lose write. restart_agent. write"),
)
KINDS: Final = frozenset({"record", "write", "burst", "sync", "show", "end"})
#: The commands of a burst, and the time in which a node saves steps once without being asked.
_BURST, _TICK_S = 8, 2.0


def add_history_steps(random: Random, steps: list[Step]) -> list[Step]:
    """Return some steps, with the calls of a sandbox with a history between them."""

    def time_s(*limits: float) -> float:
        return round(random.uniform(0, random.choice(limits)), 3)

    words = " ".join(("record.", *random.choices(_PHRASES, k=random.randint(2, 4)))).split()
    places = sorted(random.randint(1, len(steps)) for _ in words)
    mixed = [*steps]
    for place, word in reversed([*zip(places, words, strict=True)]):
        step = Step(
            word.rstrip("."), time_s(0.005, 0.03, 0.3), node=random.choice(NODES),
            sandbox=random.choice((0, 0, 0, 1)), version=random.randrange(6),
            lasts_s=time_s(0.1, 2), waits=word.endswith("."),
        )  # fmt: skip
        mixed.insert(place, step)
    return mixed


class HistoryClients:
    """Has a method for each of `KINDS`."""

    def __init__(self, cluster: SimCluster, clients: Clients) -> None:
        self._cluster, self._clients = cluster, clients
        self.all: list[History] = []
        #: The nodes that were lost or removed so far.
        self.losses = 0
        #: The names of the sandboxes that were deleted, or could not start.
        self._ended: set[str] = set()
        #: The calls that make a node save its steps now.
        self._flushes: list[Span] = []
        #: The name of a history for each sync that is in progress.
        self._syncing: list[str] = []
        self._numbers = itertools.count()
        cluster.on_command = self._observe

    def _observe(self, command: commands.Command | None) -> None:
        machine = self._cluster.machine
        self.losses += isinstance(command, commands.LoseNode | commands.RemoveNode)
        for history in self.all:
            if (row := machine.sandbox(history.name)) is None:
                continue
            history.id = row.id
            for each in command.versions if isinstance(command, SaveHistories) else ():
                if each.row.sandbox_id == row.id and each.row.reference in machine.catalogue.rows:
                    is_own = each.row.node_id == row.node_id
                    history.saved(each.generation, each.row.steps, is_from_its_node=is_own)
            if (row.generation, row.recovery) != (history.generation, history.recovery):
                self._clients.counts["recovery"] += 1
                history.went_back(row.generation, row.recovery, self.losses)
            if row.state is SandboxState.READY and history.running != row.generation:
                history.started(self._cluster.agents[row.node_name].files(row.id, with_data=False))
            if row.state is SandboxState.FAILED:
                self._ended.add(history.name)

    def _choose(self, step: Step) -> History | None:
        created = [each for each in self.all if each.id]
        return created[-1 - step.sandbox % len(created)] if created else None

    def node_of(self, step: Step) -> str:
        """Return the node for a fault: mostly that of a sandbox with a history."""
        history = self._choose(step) if step.version else None
        row = history and self._cluster.machine.sandbox(history.name)
        return (row and row.node_name) or step.node

    async def perform(self, step: Step) -> None:
        if step.kind == "record":
            await self._record(step)
        elif (history := self._choose(step)) is not None:
            with self._attempt(step.kind, history):
                await getattr(self, step.kind)(history, step)

    @contextlib.contextmanager
    def _attempt(self, what: str, history: History) -> Iterator[None]:
        """The block may fail only in a fault, or if the sandbox ends or leaves its node."""
        begin, generation = now_s(), history.generation
        try:
            yield
        except PrismError as error:
            row = self._cluster.machine.sandbox(history.name)
            is_leaving = row and row.state is SandboxState.STOPPING_TO_RESCHEDULE
            has_left = history.generation != generation or is_leaving
            is_excused = has_left and isinstance(error, SandboxGoneError)
            if history.name not in self._ended and not is_excused:
                text = f"{history.name} {error.reason}: {error}"
                self._clients.model.check_failure(what, Span(begin, now_s()), text)
        else:
            self._clients.counts[what] += 1

    @contextlib.contextmanager
    def _flushing(self) -> Iterator[None]:
        self._flushes.append(span := Span(now_s()))
        try:
            yield
        finally:
            self._flushes[self._flushes.index(span)] = Span(span.begin, now_s())

    async def _record(self, step: Step) -> None:
        """Create a sandbox. Its name may be removed meanwhile, so it need not start."""
        rows = self._cluster.machine.catalogue.rows.values()
        names = [PULLED, *(row.name for row in rows if row.is_listed and row.is_durable)]
        self.all.append(history := History(f"h{len(self.all)}"))
        spec = {"on_node_loss": ON_NODE_LOSS_RESTORE, "history": {"seconds": 1}}
        try:
            name = names[step.version % len(names)]
            await self._cluster.create(history.name, name, step.node, **spec)
            await self._cluster.wait_for_start(history.name)
        except PrismError:
            self._ended.add(history.name)

    async def write(self, history: History, step: Step) -> None:
        await self._cluster.wait_for_start(history.name)
        agent, key = self._cluster.find(history.name)
        sandbox, file = agent.running(key), f"w{next(self._numbers)}"
        generation = sandbox.row.generation

        async def run() -> None:
            # The error may be on its way to a sync. Only `known_recoveries` helps then.
            known = 0 if history.name in self._syncing and history.told < generation else None
            with contextlib.suppress(SandboxRestoredError):
                number = await agent.recording.write(sandbox, file, known)
                return history.wrote(generation, number, file)
            history.told = max(history.told, generation)
            return await run()

        await agent.answer(running_loop().create_task(run(), context=agent.context.copy()))

    async def burst(self, history: History, step: Step) -> None:
        """Check that many steps need no more entries in the log than one."""
        begin, before = now_s(), history.versions - 2 * history.generation
        for _ in range(_BURST):
            await self.write(history, step)
            await asyncio.sleep(0.03)
        span = Span(begin, now_s())
        allowed = 2 + (span.end - begin) // _TICK_S + sum(map(span.overlaps, self._flushes))
        # The end on one node and the start on the next one need a version each.
        added = history.versions - 2 * history.generation - before
        if added > allowed and not self._clients.model.may_fail(span):
            raise ViolationError(f"steps pass through the log one by one: {history.name}")

    async def sync(self, history: History, step: Step) -> None:
        await self._cluster.wait_for_start(history.name)
        generation, files, losses = history.generation, history.written, self.losses
        self._syncing.append(history.name)
        try:
            with self._flushing():
                await call(_HISTORIES.SyncHistory, pb.SyncHistoryRequest(sandbox=history.name))
        except PrismError as error:
            history.told = max(history.told, history.generation)  # its answer can be lost
            if error.reason != SandboxRestoredError.reason:
                raise
        else:
            if history.generation == generation:
                history.synced(files, losses)
        finally:
            self._syncing.remove(history.name)

    async def show(self, history: History, step: Step, *, is_calm: bool = False) -> None:
        """List the steps, and start a sandbox from one of them."""
        steps, request = list[pb.Step](), pb.ListStepsRequest(sandbox=history.id, page_size=8)
        await self._cluster.wait_for_start(history.name)
        with self._flushing():
            while not steps or request.page_token:
                page = await call(_HISTORIES.ListSteps, request)
                steps, request.page_token = [*steps, *page.steps], page.next_page_token
                if not (steps or page.next_page_token):
                    raise NotFoundError("the history has no steps")
        history.check_list(steps, is_whole=is_calm)
        if with_files := [each for each in steps if not each.gap]:
            chosen, copy = running_loop().random.choice(with_files), self._clients.new_sandbox()
            await self._cluster.create(copy, SNAPSHOT + chosen.snapshot, step.node)
            try:
                await self._cluster.wait_for_start(copy)
                history.check_step(chosen, await self._cluster.read(copy))
            except PrismError:
                if not self._clients.has_ended(copy):
                    raise

    async def end(self, history: History, step: Step) -> None:
        """Delete a sandbox, and remove its history or let that expire."""
        self._ended.add(history.name)
        with self._flushing():
            await self._cluster.delete(history.name)
            if step.version % 3:
                await call(_HISTORIES.DeleteHistory, pb.DeleteHistoryRequest(sandbox=history.id))

    def lacking_promises(self) -> list[str]:
        """Return the sandboxes that could not start, although synced steps must have survived."""
        rows = ((it, self._cluster.machine.sandbox(it.name)) for it in self.all)
        failed = ((it, row) for it, row in rows if row and row.state is SandboxState.FAILED)
        return [f"{it.name} {row.message}" for it, row in failed if it.promised(self.losses)]

    async def check_and_remove(self) -> None:
        """After the last fault: check each sandbox with its history, and remove both."""

        async def check(history: History, step: Step) -> None:
            with self._attempt("the last check of a history", history):
                await self._cluster.wait_for_start(history.name)
                if history.name not in self._ended:
                    history.check_files(await self._cluster.read(history.name))
                    await self.show(history, step, is_calm=True)
            with contextlib.suppress(PrismError):
                await self.end(history, step)

        random = running_loop().random
        for each in self.all:
            await check(each, Step("end", node=random.choice(NODES), version=random.randrange(6)))
