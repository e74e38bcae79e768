"""The gate of a restorable sandbox, which each call passes twice (docs/adr/0251).

`admit` decides whether a call runs, gets its stored result, or learns what a recovery has lost.
`release` holds its answer until no recovery can contradict it.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final, NoReturn, TypeVar
from weakref import WeakValueDictionary

from google.protobuf.message import Message
from prism.agent.v1 import calls_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.network.proxy.headers import HTTP_PORT, HTTPS_PORT
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.history.calls import RUNS_MAX, Call, key_of, may_have_missed, may_precede
from prism_agent.sandboxes.history.losses import describe, restored_error
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.state import AgentState
from prism_contract import direct
from prism_contract.causes import ALL_RECOVERIES, KEEP_REPORT
from prism_contract.downloads import Mode, owned_downloads
from prism_contract.errors import PrismError, SandboxGoneError, WrongStateError
from prism_contract.numerals import parse_integer
from prism_contract.repeats import RESULT_IN_LOG
from prism_daemon_base import caller

Part = TypeVar("Part", bound=Message)
#: While programs run, a download is released in batches of this size. Each one can cost a step.
_BATCH_BYTES: Final = 4 * 1024 * 1024


class Gate:
    """Admits the calls of one restorable sandbox, and releases their answers.

    A call is named by its key (`calls.key_of`). Reads and helper commands have the key 0.
    """

    def __init__(self, state: AgentState, recorder: Recorder) -> None:
        self.recorder = recorder
        self.calls = recorder.calls
        self._state = state
        self._handle = recorder.handle
        self._turns = WeakValueDictionary[int, asyncio.Lock]()
        #: Whether the proxy has given the sandbox a connection that later commands may still use.
        self._has_sent = False

    # ── before a call ──

    def turn(self, key: int) -> asyncio.Lock:
        """Return the lock for the copies of one request."""
        return self._turns.setdefault(key, asyncio.Lock())

    async def admit(self, key: int = 0) -> None:
        """Return if a new call may run.

        Raises:
            SandboxRestoredError: The caller must learn of a loss.
            PrismError: The call has run already, and a control node must read its result.
        """
        calls = self.calls
        await self.raise_if_finished(key)
        await self._raise_losses(key)
        if key and calls.may_be_evicted(key, caller.retry_age_ms()):
            await self.fail("This call may have run, but its result is lost: check its effect")

    async def _raise_losses(self, key: int) -> None:
        calls = self.calls
        if (recovery := self._handle.record.wanted.recovery) is None:
            return
        known = parse_integer(sent) if (sent := caller.known_recoveries()) else recovery.count
        if known == ALL_RECOVERIES and not key:
            return
        calls.note_repeats_behind()
        age_ms = caller.retry_age_ms()
        if known == KEEP_REPORT and not key:
            if calls.must_report(key) or may_precede(age_ms, calls.last_report.time_ms):
                await self.wait_for_copies()
                raise restored_error(self._handle.record.wanted, "Repeat this download")
            return
        if is_first := calls.must_report(key):
            calls.report(key, recovery.count)
            self.recorder.add_notice(describe(calls.last_report.losses))
        is_behind = may_have_missed(calls.last_report, key, known, age_ms)
        earlier = calls.earlier_reports
        is_far_behind = may_have_missed(earlier, key, known, age_ms)
        if not (is_first or is_far_behind) and not is_behind:
            return
        losses = calls.last_report.losses
        text = describe(losses, earlier.losses if is_far_behind else None)
        if key and (key in earlier.keys or calls.may_be_evicted(key, age_ms)):
            text += ". This call may have run: check its effect"
        elif all(it.key != key for it in losses.calls):
            text += ". This call was not carried out: repeat it"
        error = restored_error(self._handle.record.wanted, text)
        ended = (it.text for it in losses.calls if it.text and it.obstacle != pb.OBSTACLE_GAP)
        error.metadata["lost_programs"] = "\n".join((*ended, *losses.programs))
        error.metadata["recoveries"] = str(recovery.count)
        await self.wait_for_copies()
        raise error

    async def raise_if_finished(self, key: int) -> None:
        """Leave a call to the control plane if its result is in a log."""
        _ = self._handle.execs  # the first use adopts the calls of an earlier agent process
        if (finished := self.calls.finished.get(key)) is None:
            return
        step = finished.step
        if caller.is_direct():
            raise direct.refusal()
        await self.wait_for_copies()
        text = f"this request has run already, as step {step}"
        raise WrongStateError(text, reason=RESULT_IN_LOG, metadata={"step": str(step)})

    async def raise_if_missing(self, exec_id: str = "") -> None:
        """Fail a call about a command, or about all, if a recovery has ended it and nobody knows.

        Observers make such calls too. So the loss stays unreported, and a repeat stays possible.
        """
        calls = self.calls
        if not calls.interrupted:
            return
        present = {key_of(it.record.exec_id) for it in self._handle.execs.listed(with_helpers=True)}
        missing = [
            it
            for key, it in calls.interrupted.items()
            if key not in present and (key == key_of(exec_id) if exec_id else it.is_seen)
        ]
        if missing and caller.known_recoveries() != str(ALL_RECOVERIES):
            text = describe(pb.Losses(calls=missing, has_gap=calls.unreported.has_gap))
            text += ". The next command or file call reports all losses, and ends this error"
            await self.wait_for_copies()
            raise restored_error(self._handle.record.wanted, text)

    async def fail(self, loss: str) -> NoReturn:
        """Record and raise a loss that concerns only the current call."""
        self.recorder.add_notice(loss)
        await self.wait_for_copies()
        raise restored_error(self._handle.record.wanted, loss)

    async def begin_command(
        self, key: int, text: str, obstacle: pb.Obstacle.ValueType, *, is_repeat: bool
    ) -> None:
        """Add a command before it runs. If each run counts, wait until a recovery would see it."""
        call = self.recorder.begin_call(key, text)
        call.message.obstacle = obstacle
        if (earlier := self.calls.interrupted.get(key)) is not None:
            call.message.runs = min(earlier.runs + 1, RUNS_MAX)
            call.message.is_seen = earlier.is_seen
            call.message.is_behind = earlier.is_seen
        elif is_repeat or self.recorder.awaits_repeats:
            call.message.runs = 2  # a first run leaves no trace
        if call.message.runs >= RUNS_MAX:
            self.calls.list(call, pb.OBSTACLE_RUNS)
        if self.can_change_outside:
            self.calls.list(call, pb.OBSTACLE_NETWORK)
        if call.is_listed or call.message.runs > 1:
            self.calls.list(call)
            await self.recorder.copy_calls()
            await self._confirm()

    @property
    def can_change_outside(self) -> bool:
        """Whether commands can reach other machines, and the owner has not allowed repeats."""
        spec = self._handle.spec
        if spec.repeat_with_network:
            return False
        reverse_forwards = self._handle.connections.listeners.keys() - {spec.mark_port}
        return bool(self._has_sent or reverse_forwards or _can_bypass_proxy(spec))

    async def before_sending(self) -> None:
        """Wait until no running call can be repeated, because it sends more than a download."""
        if not self._handle.spec.repeat_with_network:
            self._has_sent = True
            await self._forbid_running(pb.OBSTACLE_NETWORK)

    async def before_opening(self) -> None:
        """Do the same before a reverse forward or new network rules take effect."""
        if self.can_change_outside and self._has_programs():
            await self._forbid_running(pb.OBSTACLE_NETWORK)

    async def before_connecting(self) -> None:
        """Wait until a recovery would report that a client has connected to a port."""
        self.calls.set_connections(exist=True)
        await self._forbid_running(pb.OBSTACLE_OVERLAP)

    async def _forbid_running(self, obstacle: pb.Obstacle.ValueType) -> None:
        self.calls.forbid_running(obstacle)
        await self.recorder.copy_calls()
        await self._confirm()

    # ── before an answer ──

    @contextlib.asynccontextmanager
    async def reading(self, *, is_copy: bool = False) -> AsyncIterator[None]:
        """Admit a call that reads files in the block, and release its result or its error.

        Args:
            is_copy: Whether it copies the whole disk, which also a paused machine allows.
        """
        await self.admit()
        await self.wait_for_copies()  # in the block, the call may hold the disk that a step needs
        try:
            yield
        except PrismError:
            await self.release_read(may_fail=True)
            raise
        await self.release_read(may_fail=not is_copy)

    async def release_parts(self, parts: AsyncGenerator[Part, None]) -> AsyncGenerator[Part, None]:
        """Yield the parts of a download once they may leave. `parts` must use `reading`."""
        batch: list[Part] = []
        size_bytes = 0
        async with contextlib.aclosing(parts):
            async for part in parts:
                batch.append(part)
                size_bytes += part.ByteSize()
                if self._handle.record.phase is Phase.STOPPED:  # the download holds the disk
                    await self._confirm()
                elif self._has_programs() and size_bytes < _BATCH_BYTES:
                    continue
                else:
                    await self.release_read(may_fail=True)
                while batch:
                    yield batch.pop(0)
                size_bytes = 0
        for part in batch:
            yield part

    async def release_read(self, *, may_fail: bool = False) -> None:
        """Wait until something that was read from the files may leave the node.

        Args:
            may_fail: Whether to fail if the machine is paused or saved, and so cannot tell its
                changes. Otherwise the history gets a gap, which a recovery would report.
        """
        if self._has_programs():
            await self.recorder.save_changes(may_fail=may_fail)
        await self.release()

    def _has_programs(self) -> bool:
        execs = self._handle.execs
        return bool(self._running() or execs.has_orphans or execs.last_running())

    async def release_log(self, exec_id: str) -> None:
        """Wait until a command cannot run again, because a reader of logs gets its output."""
        exec_ = self._handle.execs.find(exec_id)
        if exec_ is not None and exec_.record.step:
            self.recorder.require_copy(exec_.record.step)
        else:
            self.calls.forbid(key_of(exec_id), pb.OBSTACLE_OVERLAP)
        await self.wait_for_copies()

    async def release(self) -> None:
        """Wait until the result of a call may leave the node."""
        for call in self._running():
            if call.message.is_seen:  # the result may depend on that program's memory
                self.calls.list(call, pb.OBSTACLE_BACKGROUND)
        await self.wait_for_copies()

    async def wait_for_copies(self) -> None:
        """Wait until a recovery would find the steps and the listed calls so far.

        Raises:
            SandboxGoneError: The sandbox goes on elsewhere, perhaps without them.
            WrongStateError: The log takes no more records.
        """
        ended = {key: it for key, it in self.calls.open.items() if it.step}
        await self.recorder.wait_until_stored()
        for call in ended.values():
            if call.is_listed:
                self.recorder.require_copy(call.step)
        await self.recorder.copy_calls()
        await self.recorder.wait_for_copies()
        for key, call in ended.items():
            if not call.message.is_behind:
                self.calls.open.pop(key, None)
        await self._confirm()

    async def _confirm(self) -> None:
        await self._state.fence.confirm(self._handle)
        if self.recorder.is_abandoned:
            raise SandboxGoneError("the sandbox has left this node")

    def _running(self) -> list[Call]:
        return [it for it in self.calls.open.values() if not it.step]


def _can_bypass_proxy(spec: sandbox_pb2.SandboxSpec) -> bool:
    """Return whether a sandbox can reach other machines without the proxy for downloads."""
    network = spec.network
    mode = owned_downloads(spec.downloads).mode if spec.downloads else Mode.DIRECT
    if network.private.name:
        return True
    if mode is Mode.REPLAY or network.mode != sandbox_pb2.NETWORK_MODE_EGRESS:
        return False
    proxied = *map(_is_proxied, network.allow), *map(_is_proxied, network.allow_dns)
    return mode is Mode.DIRECT or not all(proxied)


def _is_proxied(rule: sandbox_pb2.EgressRule | sandbox_pb2.EgressName) -> bool:
    if rule.protocol != sandbox_pb2.TRANSPORT_PROTOCOL_TCP or not rule.ports:
        return False
    return all(it.first in (HTTP_PORT, HTTPS_PORT) and it.last <= it.first for it in rule.ports)
