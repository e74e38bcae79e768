"""Cancels and fails each public call of the SDK at each of its waits. Nothing may remain.

The fake cluster and the threads run in a fixed order with virtual time, so each failure repeats.
Each method needs an entry or an exemption in `public_calls.py`. Direct calls to nodes and the
connections of a forwarded port are not covered.
"""

import asyncio
import gc
import inspect
import itertools
import os
import shutil
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import prism_client
from prism_client import AsyncPrism, AsyncSandbox, failures
from prism_client.aio import copying, direct, links, routing
from prism_client.aio.building import build
from prism_client.aio.streams import execs
from prism_contract.errors import DeadlineError, PermissionDeniedError, PrismError
from prism_contract.rpc.status import RemoteError
from tests.client.lockstep import STEP_S, LockstepLoop, LockstepPrism
from tests.client.public_calls import CALLS, EXEMPT, INPUT, Objects, fill
from tests.rigs.fakes.prism import BROKEN
from tests.sim.plane.loop import VirtualTime

ADDRESS = "unix:/nowhere"
CANCELLED_CLEANUP = "refusal and cancellation"
#: For each failure: the kinds of steps that it hits, and its error.
FAILURES: dict[str, tuple[tuple[str, ...], Callable[[], Exception]]] = {
    "refusal": (("request",), partial(PermissionDeniedError, "no")),
    CANCELLED_CLEANUP: (("request",), partial(PermissionDeniedError, "no")),
    "timeout": (("request", "response"), partial(DeadlineError, "too late")),
    "broken connection": (("request", "response"), partial(RemoteError, BROKEN.status)),
    "local error": (("thread",), partial(OSError, 5, "Input/output error")),
}
#: The number of times that the caller is cancelled.
CANCELLATIONS = {"cancellation": 1, "repeated cancellation": 4}
#: A call hangs if it takes this much virtual time.
HANG_S = 100


def local_files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}


class Trial:
    """A run of a call with a fault at one position: a loop iteration, or a step that can fail."""

    def __init__(self, name: str, fault: str, position: int) -> None:
        self.name = name
        self.fault = fault
        self.countdown = position
        self.is_hit = False
        self.is_cancelled = False
        self.failed_method = ""
        self.problems: list[str] = []
        self.loop = LockstepLoop()
        self.cluster = LockstepPrism(self.loop)

    def run(self) -> tuple[bool, list[str]]:
        """Return whether the call has reached the position, and the problems."""
        fill(self.cluster)
        os.mkdir("out")
        self.loop.set_exception_handler(lambda _, context: self.problems.append(str(context)))
        with closing(self.loop), pytest.MonkeyPatch.context() as patch:
            self._install(patch)
            self.loop.run_until_complete(self._check())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.cluster.close_files()
        shutil.rmtree("out")
        return self.is_hit, self.problems

    def _install(self, patch: pytest.MonkeyPatch) -> None:
        async def reach(*_: object) -> str:
            return ADDRESS

        patch.setattr(routing, "first_reachable", reach)
        patch.setattr(routing, "is_connected", reach)
        patch.setattr(routing, "open_channel", lambda *_: self.cluster)
        patch.setattr(copying, "_threads", lambda _: self.loop)
        patch.setattr(asyncio, "run_coroutine_threadsafe", self.loop.run_for_thread)
        for module in (build, direct, execs, failures, links, routing):
            patch.setattr(module, "time", VirtualTime(self.loop))

    def _cancel(self) -> None:
        if self.task.cancel():
            self.is_hit = self.is_cancelled = True

    def _count_iteration(self) -> None:
        self.countdown -= 1
        if -CANCELLATIONS[self.fault] <= self.countdown < 0:
            self._cancel()

    def _fail(self, kind: str, method: str) -> None:
        kinds, error = FAILURES[self.fault]
        if kind in kinds:
            self.countdown -= 1
            if self.countdown == -1:
                self.is_hit = True
                self.failed_method = method
                if self.fault == CANCELLED_CLEANUP:
                    self.loop.call_later(STEP_S / 2, self._cancel)
                raise error()

    async def _call(self, objects: Objects) -> Any:
        if self.fault in CANCELLATIONS:
            self.loop.on_iteration = self._count_iteration
        else:
            self.loop.on_step = self._fail
        try:
            return await CALLS[self.name](objects)
        finally:
            self._expect_none("threads", sum(not job.done() for job in self.loop.jobs))
            self.effects = self._effects()

    def _effects(self) -> object:
        return local_files(), [name for name, _ in self.cluster.calls if "Grant" not in name]

    def _expect_none(self, subject: str, found: object) -> None:
        if found:
            self.problems.append(f"{subject}: {found}")

    async def _check(self) -> None:
        async with AsyncPrism() as prism:
            await (objects := Objects()).open(prism)
            task = self.task = self.loop.create_task(self._call(objects))
            await asyncio.wait([task], timeout=HANG_S)
            assert task.done(), f"it hangs after a {self.fault}"
            returned = self._check_result(task)
            await asyncio.sleep(STEP_S / 100)  # cancelled tasks end, but no message arrives
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            self._expect_none("tasks", [each.get_coro() for each in tasks])
            self._expect_none(
                "calls", [it.method.name for it in self.cluster.rpcs if not it.done()]
            )
            await asyncio.sleep(HANG_S)  # timers fire, in virtual time
            self._expect_none("later writes or requests", self._effects() != self.effects)
            if self.failed_method not in ("DeleteSandbox", "BatchDeleteSandboxes"):
                self._expect_none(
                    "sandboxes", self.cluster.sandboxes.keys() - {"sb-old", *returned}
                )

    def _check_result(self, task: asyncio.Task[Any]) -> list[str]:
        """Check how the call has ended, and return the ids of the sandboxes in its result."""
        if task.cancelled() != self.is_cancelled:
            self.problems.append(f"wrong end: {task}")
        if task.cancelled() or (self.is_hit and isinstance(task.exception(), PrismError | OSError)):
            return []
        results = task.result() if isinstance(task.result(), list) else [task.result()]
        return [each.id for each in results if isinstance(each, AsyncSandbox)]


@pytest.fixture
def surroundings(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # On a disk, removing the directories of the trials would take most of the time.
    directory = tempfile.mkdtemp(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)
    monkeypatch.setattr(tempfile, "tempdir", directory)
    monkeypatch.chdir(directory)
    monkeypatch.setenv("PRISM_API", ADDRESS)
    monkeypatch.setenv("PRISM_GATEWAY", "http://localhost:1")
    os.mkdir("in")
    for name, text in INPUT.items():
        Path("in", name).write_text(text)
    # The garbage collector would close forgotten objects at arbitrary times.
    gc.collect(0)
    gc.disable()
    yield
    gc.enable()
    monkeypatch.undo()
    shutil.rmtree(directory)


@pytest.mark.usefixtures("surroundings")
@pytest.mark.parametrize("name", CALLS)
def test_an_interrupted_call_leaves_nothing(name: str) -> None:
    problems = []
    for fault in (*CANCELLATIONS, *FAILURES):
        for position in itertools.count():
            with warnings.catch_warnings(record=True, action="always") as caught:
                is_hit, found = Trial(name, fault, position).run()
                gc.collect(0)  # reports open files, and errors that nobody has read
            found += (str(each.message) for each in caught)
            problems += [f"{fault} at {position}: {each}" for each in found]
            if not is_hit:
                break
    assert not problems, "\n".join(problems)


def is_asynchronous(member: Any) -> bool:
    function = inspect.unwrap(member)
    if "AsyncIterator[" in str(getattr(function, "__annotations__", {}).get("return")):
        return True
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def test_each_public_method_is_interrupted_or_exempt() -> None:
    methods = [
        f"{owner}.{name}"
        for owner in prism_client.__all__
        for name, member in inspect.getmembers(getattr(prism_client, owner), inspect.isroutine)
        if (name.endswith("__") or not name.startswith("_")) and is_asynchronous(member)
    ]
    assert sorted(methods) == sorted([*CALLS, *EXEMPT]), "update tests/client/public_calls.py"
    assert all(EXEMPT.values())
