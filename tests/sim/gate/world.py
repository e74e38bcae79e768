"""One sandbox with its callers, as a state with all its possible successors.

The ledger is the real one. The rest follows `prism_agent/sandboxes/history/gate.py`, the recorder
and the client's rules for retries. States are immutable, so that a search can remember them.
"""

import copy
import functools
from collections.abc import Iterator
from enum import IntEnum
from typing import Any, NamedTuple

from prism_agent.gate.ledger import Ledger, recover
from prism_agent.gate.model import Attempt, Checkpoint, Exposure, Finished, Loss, Refusal, Replay

#: What a call does. Each result also has the files, and whether a server or a listener runs.
#:   write: adds a random value to the files.   stream: the same, and shows its result early.
#:   serve: leaves a server running.            look: a command that changes nothing.
#:   listen: runs until its end, and returns whether a `look` has connected to it.
#:   read: a file call that reads.              move: writes, but fails if the files have changed.
KINDS = ("write", "stream", "serve", "look", "listen", "read", "move")
#: The clock advances this far with each report, which is more than the margin of an age.
_TICK_MS = 10_000

_ledgers: list[Ledger] = []
_ledger_ids: dict[tuple[Any, ...], int] = {}


def _intern(ledger: Ledger) -> int:
    ledger.version = 0
    key = tuple((*it.values(),) if isinstance(it, dict) else it for it in vars(ledger).values())
    if key not in _ledger_ids:
        _ledger_ids[key] = len(_ledgers)
        _ledgers.append(ledger)
    return _ledger_ids[key]


@functools.cache
def _apply(ledger_id: int, event: str, *arguments: Any) -> tuple[int, bool, Any]:
    """Return the next ledger, whether its version has risen, and its decision."""
    ledger = copy.copy(_ledgers[ledger_id])
    vars(ledger).update({key: copy.copy(it) for key, it in vars(ledger).items()})
    if event == "begin":
        key, is_retry = arguments
        decision = ledger.begin(key, "", Exposure.NONE, is_retry=is_retry)
    else:
        decision = getattr(ledger, event)(*arguments)
    has_changed = ledger.version > 0
    return _intern(ledger), has_changed, decision


class Setup(NamedTuple):
    """What is explored. `callers` has the kinds of each caller's calls, which follow each other."""

    callers: tuple[tuple[str, ...], ...]
    has_epochs: bool = True
    faults: int = 2
    cancels: bool = True
    #: The name of a planted bug.
    bug: str = ""


class Phase(IntEnum):
    ABSENT = 0
    STARTED = 1
    #: It has its result, and the files have its changes.
    ACTED = 2
    ENDED = 3


class Process(NamedTuple):
    phase: Phase = Phase.ABSENT
    result: Any = None


class Client(NamedTuple):
    """A caller, and its present call."""

    #: The index of that call among the caller's own.
    position: int = 0
    #: None until the call has begun.
    began_ms: int | None = None
    is_connected: bool = False
    is_retry: bool = False
    #: What a stream has shown.
    shown: Any = None


class Step(NamedTuple):
    number: int
    key: int
    result: Any
    files: tuple[Any, ...]
    has_server: bool


class World(NamedTuple):
    clients: tuple[Client, ...]
    #: By the key of a call.
    processes: tuple[Process, ...]
    ledger: int
    faults: int
    #: All that callers have seen, in its order.
    history: tuple[Any, ...] = ()
    errors: int = 0
    files: tuple[Any, ...] = ()
    has_server: bool = False
    epoch: int = 0
    now_ms: int = _TICK_MS
    #: What has its second copy.
    steps: tuple[Step, ...] = (Step(0, 0, None, (), False),)
    checkpoint: Checkpoint = Checkpoint()
    #: The rest of the log, and how many of these records the next output commit needs.
    tail: tuple[Step | Checkpoint, ...] = ()
    required: int = 0
    #: Whether the log lacks the latest checkpoint.
    is_dirty: bool = False


def _put(items: tuple[Any, ...], at: int, item: Any) -> tuple[Any, ...]:
    return (*items[:at], item, *items[at + 1 :])


def _event(world: World, event: str, *arguments: Any) -> tuple[World, Any]:
    ledger, has_changed, decision = _apply(world.ledger, event, *arguments)
    return world._replace(ledger=ledger, is_dirty=world.is_dirty or has_changed), decision


def _all_steps(world: World) -> list[Step]:
    return [*world.steps, *(it for it in world.tail if isinstance(it, Step))]


def _write_checkpoint(world: World) -> World:
    if not world.is_dirty:
        return world
    tail = (*world.tail, _ledgers[world.ledger].checkpoint())
    return world._replace(tail=tail, required=len(tail), is_dirty=False)


def _replicate(world: World, count: int) -> World:
    records = world.tail[:count]
    checkpoints = [world.checkpoint, *(it for it in records if isinstance(it, Checkpoint))]
    steps = (*world.steps, *(it for it in records if isinstance(it, Step)))
    return world._replace(
        steps=steps, checkpoint=checkpoints[-1], tail=world.tail[count:], required=0
    )


def _commit(world: World) -> World:
    world = _write_checkpoint(world)
    return _replicate(world, world.required) if world.required else world


def _add_step(world: World, key: int, result: Any) -> World:
    last = _all_steps(world)[-1]
    step = Step(last.number + 1, key, result, world.files, world.has_server)
    world, is_required = _event(world, "step_added", step.number, key, 0)
    world = _write_checkpoint(world)
    tail = (*world.tail, step)
    is_required |= (step.files, step.has_server) != (last.files, last.has_server)
    world = world._replace(tail=tail, required=len(tail) if is_required else world.required)
    return _event(world, "steps_stored", step.number)[0]


def _crash(world: World) -> Iterator[World]:
    """Yield the sandbox on its next node, for each part of the log that a replica can have."""
    for count in range(len(world.tail) + 1):
        found = _replicate(world, count)
        last = found.steps[-1]
        finished = [Finished(it.key, it.number, 0) for it in found.steps if it.key]
        loss = Loss(programs=("server",) if last.has_server else ())
        start = recover(found.checkpoint, finished, loss, None)
        yield found._replace(
            clients=tuple(
                it._replace(is_connected=False, is_retry=it.began_ms is not None)
                for it in world.clients
            ),
            processes=(Process(),) * len(world.processes),
            ledger=_intern(Ledger(start, world.epoch + 1, last.number)),
            faults=world.faults - 1,
            files=last.files,
            has_server=False,
            epoch=world.epoch + 1,
            steps=(*found.steps[:-1], last._replace(has_server=False)),
            checkpoint=start,
            tail=(),
            is_dirty=False,
        )


class Model:
    """The transitions for one setup."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        #: By key. 0 is no key.
        self._kinds = ["", *(kind for calls in setup.callers for kind in calls)]
        self._first_keys = [
            1 + sum(map(len, setup.callers[:at])) for at in range(len(setup.callers))
        ]

    def first(self) -> World:
        """Return the state before the first call."""
        return World(
            clients=(Client(),) * len(self._setup.callers),
            processes=(Process(),) * len(self._kinds),
            ledger=_intern(Ledger(Checkpoint(), 0, 0)),
            faults=self._setup.faults,
        )

    def successors(self, world: World) -> Iterator[World]:
        """Yield each state that one event can lead to."""
        has_calls = False
        for at, client in enumerate(world.clients):
            if client.position < len(self._setup.callers[at]):
                has_calls = True
                yield from self._call(world, at, client)
        if not has_calls:
            return  # nobody would see anything more
        for key, process in enumerate(world.processes):
            if process.phase is Phase.STARTED:
                yield self._act(world, key)
            elif process.phase is Phase.ACTED:
                ended = _put(world.processes, key, process._replace(phase=Phase.ENDED))
                yield _add_step(world._replace(processes=ended), key, process.result)
        if world.faults:
            yield from _crash(world)

    def _act(self, world: World, key: int) -> World:
        kind = self._kinds[key]
        processes = world.processes
        result: Any = world.files
        if kind == "look":
            listeners = [
                at
                for at, it in enumerate(processes)
                if self._kinds[at] == "listen" and it.phase is Phase.ACTED
            ]
            for at in listeners:
                processes = _put(processes, at, Process(Phase.ACTED, "connected"))
            result = world.files, world.has_server, bool(listeners)
        elif kind == "listen":
            result = "alone"
        elif kind == "serve":
            world = world._replace(has_server=True)
        else:  # each run draws another value
            result = (*world.files, (key, world.epoch))
            world = world._replace(files=result)
        return world._replace(processes=_put(processes, key, Process(Phase.ACTED, result)))

    def _call(self, world: World, at: int, client: Client) -> Iterator[World]:
        key = self._first_keys[at] + client.position
        if client.began_ms is None:
            begun = _put(world.clients, at, client._replace(began_ms=world.now_ms))
            yield world._replace(clients=begun, history=(*world.history, ("call", key)))
            return
        if self._setup.cancels and client.position + 1 < len(self._setup.callers[at]):
            cancelled = _put(world.clients, at, Client(client.position + 1))
            yield world._replace(clients=cancelled, history=(*world.history, ("cancel", key)))
        if not client.is_connected:
            yield from self._arrive(world, at, client, key)
            return
        process = world.processes[key]
        if process.phase >= Phase.ACTED and client.shown not in (None, process.result):
            world, is_new = _event(world, "diverged", key)
            if is_new:
                world = _event(world, "admit", Attempt(), world.now_ms)[0]
                world = world._replace(now_ms=world.now_ms + _TICK_MS)
            yield from self._answer(_add_step(world, 0, None), at, key, None)
        elif process.phase is Phase.ENDED:
            world = _event(world, "caught_up", key)[0]
            yield from self._answer(_event(world, "output", key)[0], at, key, process.result)
        elif self._kinds[key] == "stream" and process.phase is Phase.ACTED and not client.shown:
            yield from self._show(world, at, key, process.result)

    def _arrive(self, world: World, at: int, client: Client, key: int) -> Iterator[World]:
        setup = self._setup
        kind = self._kinds[key]
        connected = _put(world.clients, at, client._replace(is_connected=True))
        if world.processes[key].phase is not Phase.ABSENT:
            yield world._replace(clients=connected)
            return
        if not (setup.has_epochs or client.began_ms == world.now_ms or client.is_retry):
            return  # its first attempt comes after a report, so it counts as told
        if not setup.has_epochs and client.began_ms > _TICK_MS:
            return  # the same for a call that has begun after a report
        attempt = Attempt(
            key=0 if kind == "read" else key,
            epoch=0 if setup.has_epochs else None,
            began_ms=client.began_ms if client.is_retry else None,
        )
        if setup.bug == "retry without epoch" and client.is_retry:
            attempt = Attempt(attempt.key)
        world, decision = _event(world, "admit", attempt, world.now_ms)
        if isinstance(decision, Replay):
            (step,) = (it for it in _all_steps(world) if it.number == decision.step)
            yield from self._answer(world, at, key, step.result)
        elif isinstance(decision, Refusal):
            if decision.is_new:
                world = _add_step(world._replace(now_ms=world.now_ms + _TICK_MS), 0, None)
            yield from self._answer(world, at, key, None)
        elif kind == "read":
            yield from self._answer(_release_read(world), at, key, world.files)
        elif kind == "move" and world.files:
            is_forgotten = setup.bug == "error without output commit"
            yield from self._answer(world if is_forgotten else _release_read(world), at, key, "no")
        else:
            world, is_logged = _event(world, "begin", key, client.is_retry)
            if client.shown is None:
                world = _event(world, "caught_up", key)[0]
            world = _commit(world) if is_logged else world
            started = _put(world.processes, key, Process(Phase.STARTED))
            world = world._replace(clients=connected, processes=started)
            yield self._act(world, key) if kind == "move" else world

    def _show(self, world: World, at: int, key: int, result: Any) -> Iterator[World]:
        world = _event(world, "expose", key, Exposure.CALLER)[0]
        world = _commit(_event(world, "output", key)[0])
        clients = _put(world.clients, at, world.clients[at]._replace(shown=result))
        yield world._replace(clients=clients, history=(*world.history, ("show", key, result)))
        yield from self._lose_response(world, at)

    def _answer(self, world: World, at: int, key: int, result: Any) -> Iterator[World]:
        """Commit, and deliver or lose an answer. None is the error SANDBOX_RESTORED."""
        world = _commit(world)
        client = world.clients[at]
        if result is None or client.shown not in (None, result):
            # The caller knows that the sandbox has changed, so its further calls prove nothing.
            told = _put(world.clients, at, Client(len(self._setup.callers[at])))
            yield world._replace(clients=told, errors=1)
        else:
            clients = _put(world.clients, at, Client(client.position + 1))
            yield world._replace(clients=clients, history=(*world.history, ("result", key, result)))
        yield from self._lose_response(world, at)

    def _lose_response(self, world: World, at: int) -> Iterator[World]:
        if world.faults:
            yield from _crash(world)
            client = world.clients[at]._replace(is_connected=False, is_retry=True)
            yield world._replace(clients=_put(world.clients, at, client), faults=world.faults - 1)


def _release_read(world: World) -> World:
    world = _event(world, "output")[0]
    return world if world.files == _all_steps(world)[-1].files else _add_step(world, 0, None)
