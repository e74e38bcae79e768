"""Clients that perform steps on a simulated or a real cluster, and tell the model what they see."""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, Protocol

from prism_contract.errors import PrismError
from tests.sim.data.model import NOTHING, Files, Model, Span
from tests.sim.data.steps import NODES, PULLED, Step

_NO_NAME: Final = ("IMAGE_NOT_FOUND", "SNAPSHOT_NOT_FOUND")
#: The only file of the image in the registry.
PULLED_FILE: Final = "pulled"
#: Calls may fail for this time after a fault: a node remembers a failed read for 2 s.
_RECOVERY_S: Final = 2.5


class Cluster(Protocol):
    """The calls of clients. Each can raise a PrismError."""

    #: For this time after its failure, a call can still have its effect.
    late_s: float

    async def import_image(self, name: str, file: str, node: str) -> None: ...
    async def commit(self, sandbox: str, name: str) -> None: ...
    async def snapshot(self, sandbox: str, name: str) -> None: ...
    async def remove(self, name: str) -> None: ...
    async def create(self, sandbox: str, name: str, node: str) -> None: ...
    async def fork(self, sandbox: str, original: str, node: str) -> None: ...
    async def delete(self, sandbox: str) -> None: ...

    async def enter(self, sandbox: str) -> Files:
        """Wait for a start, list the files without reading them, and add one named `sandbox`."""

    async def read(self, sandbox: str) -> Files:
        """Return the contents of all files. Each contains its name."""


def now_s() -> float:
    return asyncio.get_running_loop().time()


class Clients:
    """All clients of a cluster."""

    def __init__(self, cluster: Cluster, trace: Callable[[str], None] = lambda _: None) -> None:
        self._cluster = cluster
        self._trace = trace
        self.model = Model()
        self.counts = Counter[str]()
        #: All sandboxes that may exist; and those that run, the latest last.
        self.created: list[str] = []
        self.running: dict[str, Files] = {}
        self._ended: set[str] = set()
        #: How many of `created` were deleted after the last fault.
        self._cleared = 0
        #: As keys: the names for which a save was begun.
        self._saved: dict[str, None] = {}

    def give_up(self, sandbox: str) -> None:
        """Expect nothing more of a sandbox."""
        self._ended.add(sandbox)
        self.running.pop(sandbox, None)

    def has_ended(self, sandbox: str) -> bool:
        return sandbox in self._ended

    @contextlib.contextmanager
    def fault(self, *, is_election: bool = False) -> Iterator[None]:
        """Let calls fail during the block, and a moment longer."""
        span = Span(now_s())
        lists = [self.model.faults]
        if is_election:
            lists.append(self.model.elections)
        for each in lists:
            each.append(span)
        yield
        for each in lists:
            each[each.index(span)] = Span(span.begin, now_s() + _RECOVERY_S)

    async def run(
        self, steps: Iterable[Step], inject: Callable[[Step], Awaitable[None]] | None = None
    ) -> None:
        """Perform steps, most at the same time. `inject` gets those without a name."""
        async with asyncio.TaskGroup() as group:
            for step in steps:
                await asyncio.sleep(step.pause_s)
                self._trace(str(step))
                task = group.create_task(self._perform(step) if step.name else inject(step))
                if step.waits:
                    await asyncio.wait([task])

    async def _perform(self, step: Step) -> None:
        cluster = self._cluster
        latest = [*reversed(self.running)]
        sandbox = latest[step.sandbox % len(latest)] if latest else ""
        match step.kind:
            case "import":
                file = f"v{step.version}"
                call = cluster.import_image(step.name, file, step.node)
                await self._bind(step, frozenset({file}), call)
            case "remove":
                await self._bind(step, NOTHING, cluster.remove(step.name))
            case "create":
                await self._create(step)
            case "commit" | "snapshot" if sandbox:
                call = getattr(cluster, step.kind)(sandbox, step.name)
                await self._bind(step, self.running[sandbox], call, sandbox)
            case "fork" if sandbox:
                await self._fork(step, sandbox)
            case "read" if sandbox:
                await self._read(sandbox)
            case "delete" if sandbox:
                await self._delete(sandbox)

    @contextlib.contextmanager
    def _attempt(self, what: str, sandbox: str = "", name: str = "") -> Iterator[float]:
        """Yield the time. The block may fail only in a fault, or if the sandbox is deleted."""
        begin = now_s()
        outcome = what
        try:
            yield begin
        except PrismError as error:
            outcome = "failed"
            self._trace(f"{what} {sandbox}: {error.reason}: {error}")
            is_refused = what == "import" and "is drained or removed" in error.message
            if sandbox not in self._ended and not is_refused:
                text = f"{sandbox} {error.reason}: {error}"
                self.model.check_failure(what, Span(begin, now_s()), text, name)
        except TimeoutError:
            outcome = "cancelled"
        self.counts[outcome] += 1

    async def _bind(
        self, step: Step, files: Files, call: Awaitable[None], sandbox: str = ""
    ) -> None:
        if files:
            self._saved[step.name] = None
        if_free = step.kind == "snapshot"
        refusals = ("ALREADY_EXISTS",) if if_free else () if files else _NO_NAME
        with self._attempt(step.kind, sandbox) as begin:
            try:
                async with asyncio.timeout(step.lasts_s or None):
                    await call
            except PrismError as error:
                if error.reason not in refusals:
                    raise
                self.model.refused(step.name, files, Span(begin, now_s()))
            else:
                self.model.bound(step.name, files, Span(begin, now_s()), if_free=if_free)
            return
        span = Span(begin, now_s() + self._cluster.late_s)
        self.model.perhaps_bound(step.name, files, span, if_free=if_free)

    def new_sandbox(self) -> str:
        self.created.append(f"s{len(self.created):03}")
        return self.created[-1]

    async def _enter(self, sandbox: str) -> Files:
        files = await self._cluster.enter(sandbox)
        if sandbox not in self._ended:
            self.running[sandbox] = files | {sandbox}
        return files

    async def _create(self, step: Step) -> bool:
        """Start a sandbox, and return whether that has worked."""
        sandbox = self.new_sandbox()
        created_s = 0.0
        with self._attempt("create", sandbox, step.name) as begin:
            try:
                await self._cluster.create(sandbox, step.name, step.node)
                created_s = now_s()
                files = await self._enter(sandbox)
            except PrismError as error:
                # A source that lacks the data gives the same reason as a name that is free.
                is_clear = not self.model.may_fail(Span(begin, now_s()), step.name)
                is_clear = is_clear and sandbox not in self._ended
                if error.reason not in _NO_NAME or step.name == PULLED or not is_clear:
                    raise
                self.model.found(step.name, NOTHING, Span(begin, created_s or now_s()))
                return False
            if step.name == PULLED:
                self.model.check_read(sandbox, files, frozenset({PULLED_FILE}))
            else:  # a name that was free is looked up once more during the start
                self.model.found(step.name, files, Span(begin, now_s()))
        return sandbox in self.running

    async def _fork(self, step: Step, original: str) -> None:
        sandbox = self.new_sandbox()
        expected = self.running[original]
        is_made = False
        with self._attempt("fork", original):
            async with asyncio.timeout(step.lasts_s or None):
                await self._cluster.fork(sandbox, original, step.node)
            is_made = True
        if is_made:
            with self._attempt("start of a fork", sandbox):
                self.model.check_read(sandbox, await self._enter(sandbox), expected)

    async def _read(self, sandbox: str) -> None:
        expected = self.running[sandbox]
        with self._attempt("read", sandbox):
            files = await self._cluster.read(sandbox)
            if sandbox not in self._ended:
                self.model.check_read(sandbox, files, expected)

    async def _delete(self, sandbox: str) -> None:
        self.give_up(sandbox)
        with self._attempt("delete", sandbox):
            await self._cluster.delete(sandbox)

    # ── after the last fault ──

    async def wait_for_calm(self) -> None:
        """Wait until no call may fail any more."""
        await asyncio.sleep(max((each.end for each in self.model.faults), default=0) - now_s())
        self.model.faults.clear()

    async def check_sandboxes(self) -> None:
        """Check that each sandbox can read its files, and delete all."""
        await self.wait_for_calm()
        await asyncio.gather(*map(self._read, self.running))
        await asyncio.gather(*map(self._delete, self.created[self._cleared :]))
        self._cleared = len(self.created)

    async def check_starts(self) -> None:
        """Check that each name starts on each node."""

        async def start(name: str, first: int) -> None:
            for node in NODES[first:] + NODES[:first]:
                if not await self._create(Step("create", name=name, node=node)):
                    return

        await asyncio.gather(*map(start, self._saved, itertools.count()))

    async def remove_all(self) -> None:
        """Remove all names and sandboxes, and check the whole history."""
        await self.run(Step("remove", name=each) for each in self._saved)
        self._cleared = 0  # a cancelled fork can be committed after its first delete
        await self.check_sandboxes()
        self.model.check_names()
