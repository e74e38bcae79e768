"""The gate of a restorable sandbox: does the I/O for its `Ledger` (docs/adr/0251)."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NoReturn, TypeVar
from weakref import WeakValueDictionary

import msgspec
from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.logs.calls import append_checkpoint, latest_calls, parse_checkpoint
from prism_agent.data.logs.log import LogWriter
from prism_agent.gate import messages
from prism_agent.gate.ledger import Ledger
from prism_agent.gate.model import (
    Attempt,
    Call,
    Checkpoint,
    Exposure,
    Loss,
    Refusal,
    Replay,
    Role,
    key_of,
)
from prism_agent.gate.policies import Policy
from prism_agent.network.proxy.headers import HTTP_PORT, HTTPS_PORT
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.start_command import MAIN_ID
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.state import AgentState
from prism_contract import direct
from prism_contract.causes import ALL_RECOVERIES, KEEP_REPORT
from prism_contract.downloads import Mode, owned_downloads
from prism_contract.errors import (
    PrismError,
    SandboxGoneError,
    SandboxRestoredError,
    WrongStateError,
)
from prism_contract.numerals import parse_integer
from prism_contract.repeats import RESULT_IN_LOG
from prism_contract.threads import run_in_thread
from prism_daemon_base import caller
from prism_daemon_base.files import write_atomically

logger = logging.getLogger(__name__)
Part = TypeVar("Part", bound=Message)

#: While programs run, a download is released in batches of this size. Each one can cost a step.
_BATCH_BYTES: Final = 4 * 1024 * 1024
#: Has the last checkpoint, for a restarted agent.
_FILE: Final = "history-calls"
#: The values of the header with the epoch that stand for a role instead.
_ROLES: Final = {ALL_RECOVERIES: Role.PROBE, KEEP_REPORT: Role.SILENT}


class OutputGate:
    """Admits the calls of one restorable sandbox, and commits their output."""

    def __init__(self, state: AgentState, recorder: Recorder) -> None:
        self.recorder = recorder
        self.writer = recorder.writer
        self._state = state
        self._handle = recorder.handle
        record = self._handle.record
        self._path = state.journal.directory(record.sandbox_id) / _FILE
        recovery = record.wanted.recovery
        start = parse_checkpoint(recovery.calls if recovery else b"")
        #: The `Ledger.version` that the log has, and the one that has its second copy.
        self._written_version = 0
        self._copied_version = 0
        #: The number of the log's entry with that checkpoint.
        self._entry_number = -1
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            own = msgspec.msgpack.decode(self._path.read_bytes(), type=Checkpoint)
            start = msgspec.structs.replace(own, finished=start.finished)
            self._written_version = self._copied_version = -1
        self.ledger = Ledger(start, recovery.count if recovery else 0, self.writer.next_number - 1)
        if (log := self.writer.log) is not None:
            wanted = {*self.ledger.calls, *self.ledger.in_doubt}
            for call in latest_calls(log, self.writer.stream.id, wanted):
                self.ledger.finish(call)
            self.ledger.steps_stored(self.writer.next_number - 1)
        self._writing = asyncio.Lock()
        self._turns = WeakValueDictionary[int, asyncio.Lock]()
        #: Whether the proxy has given the sandbox a connection that later commands may still use.
        self._has_sent = False

    @contextlib.asynccontextmanager
    async def scope(
        self, admit: Callable[[], Awaitable[None]], key: int = 0
    ) -> AsyncIterator[None]:
        """Admit a call that can see the sandbox's files, and release its error.

        An error such as "unknown user" shows the state of the files, so it waits like a result.

        Args:
            admit: Returns if the call may run.
            key: The idempotency key. The attempts of one call take turns.
        """
        async with self.turn(key) if key else contextlib.nullcontext():
            await admit()
            try:
                yield
            except PrismError as error:
                if error.origin != "cluster":
                    has_step = key in self.ledger.finished
                    await (self.release() if has_step else self.release_read(may_fail=True))
                raise

    # ── the policies without an idempotency key ──

    @contextlib.asynccontextmanager
    async def passing(
        self, policy: Policy, exec_id: str = "", *, is_copy: bool = False
    ) -> AsyncIterator[None]:
        """Admit the call in the block, and release its result or its error.

        Args:
            policy: The policy of the call.
            exec_id: The command that the call asks about, if it is only one.
            is_copy: Whether it copies the whole disk, which also a paused machine allows.
        """
        if policy in (Policy.READ, Policy.READ_DISK):
            async with self.scope(partial(self._enter, policy, exec_id)):
                yield
        else:
            await self._enter(policy, exec_id)
            yield
        await self._leave(policy, may_fail=not is_copy)

    async def streaming(
        self, policy: Policy, exec_id: str, parts: AsyncGenerator[Part, None]
    ) -> AsyncGenerator[Part, None]:
        """Admit a call with many responses, and yield each one once it may leave."""
        batch: list[Part] = []
        size_bytes = 0
        async with self.passing(policy, exec_id), contextlib.aclosing(parts):
            async for part in parts:
                batch.append(part)
                size_bytes += part.ByteSize()
                if policy is not Policy.READ:
                    await self._leave(policy, may_fail=False, has_data=size_bytes > 0)
                elif self._handle.record.phase is Phase.STOPPED:  # the download holds the disk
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

    async def _enter(self, policy: Policy, exec_id: str) -> None:
        self._handle.load_execs()
        key = key_of(exec_id) if exec_id else 0
        if policy is Policy.SIGNAL:
            self.ledger.expose(key, Exposure.SIGNAL)
        if policy in (Policy.READ, Policy.READ_DISK):
            await self.admit()
            await self.commit()  # later, the call may hold the disk that a step needs
        elif policy is not Policy.WATCH and (loss := self.ledger.observe(_attempt(key))):
            await self.commit()
            advice = "The next command or file call reports all losses, and ends this error"
            raise self._error(f"{messages.describe(loss)}. {advice}")

    async def _leave(self, policy: Policy, *, may_fail: bool, has_data: bool = True) -> None:
        if policy in (Policy.STATUS, Policy.SIGNAL) or not has_data:
            await self.commit()
        elif policy is Policy.LOGS:  # a command that has ended must not run again either
            self.writer.require_copy(self.writer.next_number - 1)
            await self.release()
        else:
            await self.release_read(may_fail=may_fail)

    # ── before a call ──

    def turn(self, key: int) -> asyncio.Lock:
        """Return the lock for the attempts of one call."""
        return self._turns.setdefault(key, asyncio.Lock())

    async def admit(self, key: int = 0, *, ignores_losses: bool = False) -> None:
        """Return if a call that does not run on this node may run.

        Raises:
            SandboxRestoredError: The caller must learn of a loss.
            PrismError: The call has run already, and a control node must read its result.
        """
        self._handle.load_execs()
        attempt = Attempt(key, role=Role.PROBE) if ignores_losses else _attempt(key)
        if attempt.role is not Role.CALLER and key and not ignores_losses:
            attempt = Attempt(key, None, attempt.began_ms)  # a write is never a probe
        if (decision := self.ledger.admit(attempt, _now_ms())) is None:
            return
        if isinstance(decision, Replay):
            if caller.is_direct():
                raise direct.refusal()
            await self.commit()
            text = f"this request has run already, as step {decision.step}"
            metadata = {"step": str(decision.step)}
            raise WrongStateError(text, reason=RESULT_IN_LOG, metadata=metadata)
        if attempt.role is Role.SILENT:
            await self.commit()
            raise self._error("Repeat this download")
        await self._refuse(decision, key)

    async def diverged(self, key: int, text: str) -> NoReturn:
        """Fail the call of a command whose second run has other output."""
        if self.ledger.diverged(key):
            decision = self.ledger.admit(_attempt(0)._replace(role=Role.CALLER), _now_ms())
            if isinstance(decision, Refusal):
                await self._refuse(decision, key)
        await self.fail(messages.describe(Loss(calls=(Call(key, text, Exposure.DIVERGED),))))

    async def _refuse(self, decision: Refusal, key: int) -> NoReturn:
        text = messages.explain(decision, key)
        if not decision.loss:
            await self.fail(text)
        if decision.is_new:
            self._add_notice(messages.describe(decision.loss), messages.interrupted(decision.loss))
        await self.commit()
        raise self._error(text, decision.loss, key)

    async def fail(self, text: str) -> NoReturn:
        """Record and raise a loss that concerns only the current call."""
        self._add_notice(text)
        await self.commit()
        raise self._error(text)

    def _add_notice(self, text: str, command: str = "") -> None:
        extra = {"sandbox": self._handle.record.sandbox_id}
        logger.info("a recovery could not be hidden from a caller", extra=extra)
        self.recorder.add_notice(text, command)

    def _error(self, text: str, reported: Loss | None = None, key: int = 0) -> SandboxRestoredError:
        """Return an error. With a `reported` loss, it moves its client to the present epoch."""
        wanted = self._handle.record.wanted
        metadata = {"sandbox": wanted.name, "sandbox_id": wanted.sandbox_id, "retry": "no"}
        event = f"the connection to sandbox {wanted.name} broke"
        if (recovery := wanted.recovery) is not None:
            event = f"sandbox {wanted.name} was restarted, because {recovery.message}"
            metadata["cause"] = recovery.cause
        if reported is not None:
            metadata["lost_programs"] = "\n".join(messages.lost_programs(reported))
            metadata["recoveries"] = str(self.ledger.epoch)
            if reported.is_resumable(key):
                metadata["resumable"] = "true"
        return SandboxRestoredError(f"{event}. {text}", metadata=metadata)

    async def begin(
        self, key: int, text: str, exposure: Exposure, *, is_retry: bool = False
    ) -> None:
        """Add an admitted call before it runs. If each run counts, wait for an output commit."""
        is_retry = is_retry or caller.retry_age_ms() is not None
        if self.ledger.begin(key, text, exposure, is_retry=is_retry):
            await self._copy_checkpoint()
            await self._confirm()

    # ── ways out of the sandbox ──

    @property
    def can_change_volumes(self) -> bool:
        """Whether a call can write to network storage, and the owner has not allowed repeats."""
        spec = self._handle.spec
        return not spec.repeat_with_network and any(not it.read_only for it in spec.volumes)

    @property
    def can_change_outside(self) -> bool:
        """Whether commands can reach other machines, and the owner has not allowed repeats."""
        spec = self._handle.spec
        if spec.repeat_with_network:
            return False
        reverse_forwards = self._handle.connections.listeners.keys() - {spec.mark_port}
        is_open = self._has_sent or bool(reverse_forwards) or self.can_change_volumes
        return is_open or _can_bypass_proxy(spec)

    async def before_sending(self) -> None:
        """Wait until no running call can be repeated, because it sends more than a download."""
        if not self._handle.spec.repeat_with_network:
            self._has_sent = True
            await self.before_opening()

    async def before_opening(self) -> None:
        """Do the same before a reverse forward or new network rules take effect."""
        if self.can_change_outside:
            self._handle.load_execs()
            self.ledger.output(exposure=Exposure.NETWORK)
            await self._copy_checkpoint()
        await self._confirm()

    async def before_turn(self) -> None:
        """Wait until a recovery would find the steps so far. Then the model may get a request."""
        self.writer.require_copy(self.writer.next_number - 1)
        await self.commit()

    async def before_connecting(self) -> None:
        """Wait until a recovery would report that a client has connected to a port."""
        self.ledger.connected()
        await self._copy_checkpoint()
        await self._confirm()

    # ── before an answer ──

    @property
    def durable_step(self) -> int:
        """The last step with changes that has its second copy; 0 if none is known."""
        return self.writer.last_copied_change

    async def release(self, key: int = 0) -> None:
        """Wait until the result of the call with a key, or other data, may leave the node."""
        self.ledger.output(key)
        await self.commit()

    async def release_part(self, key: int) -> None:
        """Do the same for a piece of a command's output. Only other calls make it need a copy."""
        self.ledger.output(key)
        if self._copied_version < self.ledger.version:
            await self.commit()
        else:  # an isolated sandbox runs on without a lease, perhaps beside its next copy
            await self._confirm()

    async def release_read(self, *, may_fail: bool = False) -> None:
        """Wait until something that was read from the files may leave the node.

        Args:
            may_fail: Whether to fail if the machine is paused or saved, and so cannot tell its
                changes. Otherwise the history gets a gap, which a recovery would report.
        """
        self.ledger.output()
        if self._has_programs():
            await self.recorder.save_changes(may_fail=may_fail)
        await self.commit()

    def _has_programs(self) -> bool:
        execs = self._handle.execs
        return bool(self.ledger.running or execs.has_orphans or execs.last_running())

    async def commit(self) -> None:
        """The output commit: wait until a recovery would find the steps and the checkpoint.

        Raises:
            SandboxGoneError: The sandbox goes on elsewhere, perhaps without them.
            WrongStateError: The log takes no more records.
        """
        await self.writer.wait_until_stored()
        await self._copy_checkpoint()
        await self.writer.wait_for_copies()
        await self._confirm()

    async def _copy_checkpoint(self) -> None:
        if self._copied_version < self.ledger.version:
            try:
                await self.before_append()
            except OSError as error:
                text = f"the node cannot record the call: {error.strerror or error}"
                raise WrongStateError(text, reason="NOT_REPLICATED") from None
            version = self._written_version
            await self.writer.wait_for_checkpoint(self._entry_number)
            self._copied_version = max(self._copied_version, version)

    async def _confirm(self) -> None:
        await self._state.fence.confirm(self._handle)
        if self.writer.is_abandoned:
            raise SandboxGoneError("the sandbox has left this node")

    # ── the events of the history (`StepListener` and `CallListener`) ──

    def step_added(self, number: int, key: int, *, is_earlier: bool) -> None:
        """Pass a new step on to the ledger."""
        if self.ledger.step_added(number, key, _now_ms(), is_earlier=is_earlier):
            self.writer.require_copy(number)

    def turn_added(self, number: int) -> None:
        """Pass on that a new step is a turn."""
        self.ledger.turn_begins(number)

    async def before_append(self) -> None:
        """Append the latest checkpoint to the log, unless it is there. Raises an OSError."""
        async with self._writing:
            if (version := self.ledger.version) != self._written_version:
                data = msgspec.msgpack.encode(self.ledger.checkpoint())
                log = self.writer.open_log()
                self._entry_number = await run_in_thread(
                    self._append, log, self.writer.stream.id, data
                )
                self._written_version = version

    def _append(self, log: LogWriter, stream: str, data: bytes) -> int:
        write_atomically(self._path, data, durable=False)
        return append_checkpoint(log, stream, data, _now_ms())

    def steps_stored(self, number: int) -> None:
        """Pass on that the log has the steps up to this one."""
        self.ledger.steps_stored(number)

    def call_dropped(self, key: int) -> None:
        """Pass on that a call has ended without a step."""
        self.ledger.drop(key)

    def launch_failed(self, key: int) -> None:
        """Forget a command that has never run, unless its caller still tries to start it."""
        if not self.turn(key).locked():
            self.ledger.drop(key)

    def started(self, *, is_moved: bool) -> None:
        """Pass on that the sandbox has started; `is_moved`: on this node, without a recovery."""
        self.ledger.started()
        if is_moved:
            self.ledger.forget_recovery()

    def adopted(self, execs: Sequence[Exec]) -> None:
        """Make the ledger's calls those of an earlier agent process, or of a resumed machine."""
        records = {
            key_of(it.record.exec_id): it.record
            for it in execs
            if not (it.record.restarts or it.record.helper or it.record.exec_id == MAIN_ID)
        }
        for key in self.ledger.running:
            if key not in records:  # it has never started, or is a file call
                self.ledger.drop(key)
        for key, it in records.items():
            is_open = it.step >= self.writer.next_number or not (it.step or it.settled)
            if is_open and key not in self.ledger.calls:
                exposure = exposure_of(has_terminal=bool(it.terminal), is_detached=it.detached)
                self.ledger.begin(key, "", exposure, is_retry=False)


def exposure_of(*, has_terminal: bool, is_detached: bool) -> Exposure:
    """Return the exposure that a command has by its kind."""
    if has_terminal:
        return Exposure.TERMINAL
    return Exposure.BACKGROUND if is_detached else Exposure.NONE


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _attempt(key: int) -> Attempt:
    """Return the current call's attempt, as its metadata describes it."""
    age_ms = caller.retry_age_ms()
    began_ms = None if age_ms is None else _now_ms() - age_ms
    text, _, step = caller.known_recoveries().partition(".")
    epoch = parse_integer(text) if text else None
    if epoch in _ROLES:
        return Attempt(key, None, began_ms, role=_ROLES[epoch])
    return Attempt(key, epoch, began_ms, parse_integer(step or "0"))


def _can_bypass_proxy(spec: sandbox_pb2.SandboxSpec) -> bool:
    """Return whether a sandbox can reach other machines without the proxy for downloads."""
    network = spec.network
    mode = owned_downloads(spec.downloads).mode if spec.downloads else Mode.DIRECT
    if network.private.name:
        return True
    if mode is Mode.REPLAY or network.mode != sandbox_pb2.NETWORK_MODE_EGRESS:
        return False
    proxied = *map(_is_proxied, network.allow), *map(_is_proxied, network.allow_dns)
    return bool(proxied) and (mode is Mode.DIRECT or not all(proxied))


def _is_proxied(rule: sandbox_pb2.EgressRule | sandbox_pb2.EgressName) -> bool:
    if rule.protocol != sandbox_pb2.TRANSPORT_PROTOCOL_TCP or not rule.ports:
        return False
    return all(it.first in (HTTP_PORT, HTTPS_PORT) and it.last <= it.first for it in rule.ports)
