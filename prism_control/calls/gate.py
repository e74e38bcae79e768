"""The gate that each call on a sandbox passes (docs/adr/0252).

It finds the sandbox, and holds the call while the sandbox starts, wakes or changes its node. If the
node of a restorable sandbox fails before the first response, the gate makes the call again. The
node that gets it then decides by the request id whether it has had its effect already.

The gate also wakes a sandbox that its idle timeout has stopped or paused. If that begins while a
call is on its way, the node refuses the call before any effect, and the gate makes it again.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from typing import Final, TypeVar

import grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.causes import ASLEEP, Condition
from prism_contract.errors import (
    DeadlineError,
    NodeUnreachableError,
    NoLeaderError,
    NotFoundError,
    PrismError,
    SandboxGoneError,
    SandboxSavedError,
    WrongStateError,
)
from prism_contract.limits import SANDBOX_WAIT_S
from prism_contract.names import NO_WAKE, generate_id
from prism_contract.rpc.status import RemoteError
from prism_contract.specs import SLEEPS
from prism_control.calls import probes, validation
from prism_control.calls.context import (
    ApiContext,
    commit,
    current_project,
    find_exact_sandbox,
    latest_machine,
)
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.waiter import (
    DEADLINE_MARGIN_S,
    SandboxWaiter,
    ended_error,
    gone_error,
    state_error,
)
from prism_control.encoding.rows import spec_proto
from prism_control.state.commands import ResumeSandbox, StartSandbox
from prism_control.state.model import (
    EPOCH_FIRST,
    IDLE_TIMEOUT,
    NODE_DRAINED,
    PREEMPTED,
    RESTARTING_STATES,
    STOPPING_STATES,
    SandboxRow,
    SandboxState,
    is_asleep,
    is_recovering_from_history,
    is_saved_or_saving,
    lets_calls_finish,
)
from prism_control.state.specs import OnNodeLoss
from prism_daemon_base import caller

_Result = TypeVar("_Result")

#: The state in which a sandbox can run a command.
RUNNING: Final = frozenset({SandboxState.READY})
#: States from which a sandbox becomes READY by itself.
STARTING: Final = frozenset(
    {SandboxState.PENDING, SandboxState.QUEUED, SandboxState.SCHEDULED, SandboxState.STARTING}
)
#: States in which the agent can change the sandbox's files.
HAS_PROCESSES: Final = RUNNING | {SandboxState.PAUSED}
#: States in which the agent can read the sandbox's files.
HAS_FILES: Final = HAS_PROCESSES | {SandboxState.STOPPED, SandboxState.QUEUED}
#: States in which the agent can copy the sandbox's disk.
HAS_DISK: Final = HAS_FILES | {SandboxState.SAVED}
#: States in which the agent has data of the sandbox, such as logs.
ON_NODE: Final = HAS_DISK | STOPPING_STATES | {SandboxState.FAILED}

#: How long a call without a deadline waits for capacity, or for somebody to wake its sandbox.
START_WAIT_S: Final = 86_400.0
#: Assumed size of a waiting call, for `ApiContext.waiting_calls`.
_CALL_BYTES: Final = 4096
#: How long an error waits for the report that says why a sandbox has ended. It takes milliseconds.
_REPORT_WAIT_S: Final = 2.0
#: How often a held call looks for its sandbox, and the pause before it tries the same node again.
_INTERVAL_S: Final = 0.5
#: How long a call waits for a resume before it asks again. The sandbox may be idle again by then.
_RESUME_WAIT_S: Final = 2.0
#: How long a connection that has woken a sandbox waits for the start command to listen.
_LISTEN_WAIT_S: Final = 30.0
#: The pause between two attempts of that connection.
_LISTEN_PAUSE_S: Final = 0.05
#: The errors of a node that cannot serve a sandbox now, but may do so later.
_ABSENT: Final = (NodeUnreachableError.reason, SandboxSavedError.reason)


class Gate:
    """Leads one call to its sandbox, and waits or repeats the call where necessary.

    Args:
        api: The parts of this control node.
        context: The client's call.
        states: The states in which a node can serve the call. None for a change of the sandbox,
            which the state machine checks.
        is_attach: Whether the call attaches to a command.
    """

    def __init__(
        self,
        api: ApiContext,
        context: Context,
        states: frozenset[SandboxState] | None = None,
        *,
        is_attach: bool = False,
    ) -> None:
        self._api = api
        self._context = context
        self._states = states
        self._is_attach = is_attach
        self._waiter = SandboxWaiter(api)
        self._end_s = self.deadline_s(SANDBOX_WAIT_S)
        #: The loop time until which a closed port may only mean that the sandbox has just woken.
        self._listen_end_s = 0.0

    def deadline_s(self, default_s: float) -> float:
        """Return the deadline of the call as a loop time, or else `default_s` from now."""
        left_s = self._context.time_remaining()
        return asyncio.get_running_loop().time() + (default_s if left_s is None else left_s)

    # ── Before the call ──────────────────────────────────────────────────────────────────────

    async def enter(self, reference: str) -> SandboxRow:
        """Return a sandbox by id or exact name, as soon as it can serve the call.

        An id needs no leader if the local row allows the call, because the agent checks the state
        again. A name may belong to another sandbox by now.

        Raises:
            NotFoundError: There is no such sandbox.
            SandboxGoneError: The sandbox is LOST or deleted.
            WrongStateError: The sandbox does not reach a suitable state by itself.
            NoLeaderError: The latest state was needed, and there is no leader.
        """
        validation.check_reference(reference, "sandbox")
        row = self._api.machine().sandbox(reference, current_project())
        row = row if row is not None and row.id == reference else None
        if row is not None and self._is_open(row):
            return row
        try:
            machine = await latest_machine(self._api, self._context)
        except NoLeaderError as error:
            if row is not None and await self._runs_already(row):
                return row
            if row is None:
                error.message += "; to run commands, use the id of the sandbox instead of its name"
            raise
        return await self.hold(find_exact_sandbox(machine, reference))

    async def hold(self, row: SandboxRow) -> SandboxRow:
        """Like `enter`, for a sandbox that the caller has found."""
        if is_recovering_from_history(row) and not self._is_open(row):
            # The next node must know that the call is older than the report of a loss.
            caller.note_failed_attempt(time.monotonic())
            with self._waiting(row):
                row = await self._waiter.wait_arrived(row.id, self._end_s)
        if (states := self._states) is None:
            return row
        if self._must_wake(row):
            row = await self._wake_idle(row)
        elif may_sleep(row) and is_asleep(row) and row.state not in states:
            with self._waiting(row):
                row = await self._waiter.wait_if_stopping(row, time_left_s(self._context))
        if (gone := gone_error(row)) is not None:
            raise gone
        if SandboxState.SAVED not in states and is_saved_or_saving(row):
            row = await self.wake(row)
        if row.state is SandboxState.SAVED and not row.node_id:  # only its copy is left
            if not self._is_attach:
                raise state_error(row, "READY")
            return row
        if row.detached is not None:
            error = state_error(row)
            error.message += ". No node has its disk, so start it first"
            raise error
        if self._is_open(row) or await self._runs_already(row):
            return row
        if is_restorable(row) and (row.state in RESTARTING_STATES or row.displaced_by):
            row = await self.wake(row)
        row = await self._waiter.wait_if_starting(row, time_left_s(self._context))
        if row.state in states or (row.state in RESTARTING_STATES and states >= STARTING):
            return row
        raise state_error(row, " or ".join(sorted({it.public.name for it in states - STARTING})))

    async def wake(self, row: SandboxRow, *, only_waits: bool = False) -> SandboxRow:
        """Resume a sandbox if it is saved, and return it when it runs.

        With `only_waits`, the call began before the pause, and must not undo it.

        Raises:
            WrongStateError: The caller may not wake it, or the sandbox has not started.
            PrismError: As `SandboxWaiter.wait_ready`; or the quota has no room.
        """
        deadline_s = self.deadline_s(START_WAIT_S)
        with self._waiting(row):
            if only_waits:
                return await self._waiter.wait_while_saved(row.id, deadline_s)
            if row.state in (SandboxState.SAVED, SandboxState.SAVING):
                # For a call with a ticket, the gateway decides whether to wake the sandbox.
                if NO_WAKE in row.spec.labels or caller.identity.get().only_port is not None:
                    raise state_error(row, "READY")
                key = generate_id("rq")
                request = sandbox_pb2.ResumeSandboxRequest(sandbox=row.id, request_id=key)
                await self._api.forwarder.call(request, self._context, self._resume)
                await latest_machine(self._api, self._context)
            return await self._waiter.wait_ready(row.id, deadline_s)

    async def _resume(
        self, request: sandbox_pb2.ResumeSandboxRequest, _left_s: float
    ) -> sandbox_pb2.Sandbox:
        fingerprint = validation.fingerprint(request)
        command = ResumeSandbox(
            request.request_id, fingerprint, request.sandbox, project=current_project()
        )
        await commit(self._api, command, request.ByteSize())
        return sandbox_pb2.Sandbox()

    def _must_wake(self, row: SandboxRow) -> bool:
        """Return whether the call needs a sandbox that is idle, or that another call is waking."""
        is_waking = row.state in STARTING and row.epoch > EPOCH_FIRST
        if self._states is None or not (is_waking or is_asleep(row)) or not may_sleep(row):
            return False
        if self._states is HAS_DISK and not row.node_id:  # a start gives it a disk again
            return True
        if SandboxState.SAVED in self._states:  # the call needs no programs, unless it follows one
            return self._is_attach and row.state is SandboxState.PAUSED
        return True

    async def _wake_idle(self, row: SandboxRow) -> SandboxRow:
        """Wake an idle sandbox. Return it when it runs, or when it no longer can wake.

        Raises:
            PrismError: As `wake`.
        """
        loop = asyncio.get_running_loop()
        deadline_s = self.deadline_s(START_WAIT_S)
        with self._waiting(row):
            while self._must_wake(row):
                if row.state is SandboxState.STOPPING:
                    row = await self._waiter.wait_if_stopping(row, deadline_s - loop.time())
                elif row.state in STARTING:
                    row = await self._wait_for_start(row, deadline_s)
                elif row.state is SandboxState.PAUSED and loop.time() + _INTERVAL_S > self._end_s:
                    raise _unreachable(row)
                else:
                    row = await self._request_start(row)
        return row

    async def _wait_for_start(self, row: SandboxRow, deadline_s: float) -> SandboxRow:
        try:
            row = await self._waiter.wait_ready(row.id, deadline_s)
        except WrongStateError:
            latest = self._api.machine().sandbox_by_id(row.id)
            if latest is None or not is_asleep(latest):
                raise
            return latest  # it has run, and is idle again
        spec = spec_proto(row.spec)
        # With a readiness check, the node holds connections itself.
        if spec.HasField("start_command") and not spec.start_command.HasField("ready_check"):
            self._listen_end_s = asyncio.get_running_loop().time() + _LISTEN_WAIT_S
        self._end_s = self.deadline_s(SANDBOX_WAIT_S)
        return row

    async def _request_start(self, row: SandboxRow) -> SandboxRow:
        if caller.identity.get().only_port is not None:  # as in `wake`
            raise state_error(row, "READY")
        request = sandbox_pb2.StartSandboxRequest(
            sandbox=row.id, request_id=generate_id("rq"), only_if_idle=True
        )
        await self._api.forwarder.call(request, self._context, self._start)
        row = find_exact_sandbox(await latest_machine(self._api, self._context), row.id)
        if row.state is SandboxState.PAUSED and is_asleep(row):
            left_s = self._end_s - asyncio.get_running_loop().time()
            with contextlib.suppress(DeadlineError):
                await self._waiter.wait_until(
                    row.id,
                    lambda it: it is None or not is_asleep(it),
                    asyncio.get_running_loop().time() + min(left_s, _RESUME_WAIT_S),
                )
            row = find_exact_sandbox(self._api.machine(), row.id)
        return row

    async def _start(
        self, request: sandbox_pb2.StartSandboxRequest, _left_s: float
    ) -> sandbox_pb2.Sandbox:
        fingerprint = validation.fingerprint(request)
        command = StartSandbox(
            request.request_id, fingerprint, request.sandbox, current_project(), only_if_idle=True
        )
        await commit(self._api, command, request.ByteSize())
        return sandbox_pb2.Sandbox()

    def _is_open(self, row: SandboxRow) -> bool:
        """Return whether the call can go to the node of a sandbox now."""
        if (states := self._states) is None or row.detached or self._must_wake(row):
            return False
        if is_recovering_from_history(row):
            # A running command may need further calls to finish. But a node that is drained before
            # the sandbox runs there knows nothing of the commands and files of earlier nodes.
            has_run = bool(row.ready_ms)
            return lets_calls_finish(row) or (has_run and row.state in states - STARTING)
        can_stay_saved = SandboxState.SAVED in states and bool(row.node_id)
        return row.state in states and (can_stay_saved or not is_saved_or_saving(row))

    async def _runs_already(self, row: SandboxRow) -> bool:
        """Return whether a sandbox runs, although this control node lacks its agent's report."""
        # During a restore, the sandbox that runs can still have the old files.
        is_starting = row.state in STARTING and row.restore is None and not row.awaits_history
        return is_starting and bool(await probes.usages(self._api, row))

    @contextlib.contextmanager
    def _waiting(self, row: SandboxRow) -> Iterator[None]:
        with self._api.waiting_calls.admit(caller.client.get(), _CALL_BYTES, row.project):
            yield

    # ── The call ─────────────────────────────────────────────────────────────────────────────

    async def call(
        self,
        row: SandboxRow,
        work: Callable[[SandboxRow], Awaitable[_Result]],
        can_repeat: Callable[[], bool] = lambda: True,
    ) -> _Result:
        """Return the result of `work` for a sandbox from `enter`. It may run on several nodes."""
        is_silent = False
        began_s = time.monotonic()
        while True:
            try:
                if self._states is None or not is_restorable(row):
                    return await work(row)
                return await self._work_while_on_node(row, work, is_silent=is_silent)
            except PrismError as error:
                cause = await self.explain(row, error)
            now_s = asyncio.get_running_loop().time()
            is_late = now_s + 2 * _INTERVAL_S >= self._end_s
            is_early = cause.reason == "PORT_CLOSED" and now_s < self._listen_end_s
            had_no_effect = is_early or ASLEEP in cause.metadata
            if is_late or not ((had_no_effect or comes_back(row, cause)) and can_repeat()):
                raise cause
            if not had_no_effect:
                caller.note_failed_attempt(began_s)
            is_silent = cause.reason == NodeUnreachableError.reason
            pause_s = _LISTEN_PAUSE_S + DEADLINE_MARGIN_S if is_early else _INTERVAL_S
            with self._waiting(row):
                latest = await self._waiter.wait_changed(row, pause_s)
            row = await self.hold(latest)

    async def stream(
        self,
        row: SandboxRow,
        send: Callable[[SandboxRow], AsyncGenerator[bytes, None]],
        can_repeat: Callable[[], bool] = lambda: True,
    ) -> AsyncGenerator[bytes, None]:
        """Like `call`, for a stream. After its first response, only the client can repeat it."""

        async def begin(
            row: SandboxRow,
        ) -> tuple[SandboxRow, bytes | None, AsyncGenerator[bytes, None]]:
            responses = send(row)
            return row, await anext(responses, None), responses

        row, first, responses = await self.call(row, begin, can_repeat)
        try:
            if first is not None:
                yield first
            if not is_restorable(row):
                async for response in responses:
                    yield response
            # A node without a lease holds its answers, although the sandbox has moved on.
            while first is not None and is_restorable(row):
                async with self._while_on_node(row):
                    first = await anext(responses, None)
                if first is not None:
                    yield first
        except PrismError as error:
            raise await self.explain(row, error) from None
        finally:
            await responses.aclose()

    async def _work_while_on_node(
        self, row: SandboxRow, work: Callable[[SandboxRow], Awaitable[_Result]], *, is_silent: bool
    ) -> _Result:
        async with self._while_on_node(row):
            # A large upload can be sent only once, so do not waste it on a silent node.
            if await self._can_reach(row, is_silent=is_silent):
                return await work(row)
        raise _unreachable(row)

    @contextlib.asynccontextmanager
    async def _while_on_node(self, row: SandboxRow) -> AsyncIterator[None]:
        """End the block with a NodeUnreachableError when the sandbox has left its node."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        # A frozen node keeps its connection open, so the call itself would not fail. A timer costs
        # a short call far less than a task that waits for changes.
        def look() -> None:
            nonlocal timer
            latest = self._api.machine().sandbox_by_id(row.id)
            if latest is None or latest.detached or latest.placed_epoch != row.placed_epoch:
                watch.reschedule(0)
            else:
                timer = loop.call_later(_INTERVAL_S, look)

        timer = loop.call_later(_INTERVAL_S, look)
        try:
            async with asyncio.timeout(None) as watch:
                yield
        except TimeoutError:
            if not watch.expired():
                raise
            raise _unreachable(row) from None
        finally:
            timer.cancel()

    async def _can_reach(self, row: SandboxRow, *, is_silent: bool) -> bool:
        if (node := self._api.machine().node(row.node_id)) is None:
            return True  # the call itself waits for a node, or says that there is none
        is_connected = self._api.channel_to(node).get_state() is grpc.ChannelConnectivity.READY
        if is_connected and not is_silent:
            return True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(self._end_s - DEADLINE_MARGIN_S):
                return await probes.agent_answers(self._api, node, row.id)
        return False

    # ── After a failure ──────────────────────────────────────────────────────────────────────

    async def explain(self, before: SandboxRow, error: PrismError) -> PrismError:
        """Return the error for a failed call, with its cause. `before` is the row of its start.

        An agent only knows that the sandbox has ended. The replicated state says why, and whether
        the sandbox comes back.
        """
        has_ended = error.reason == SandboxGoneError.reason or error.metadata.get("ended")
        if has_ended and "state" not in error.metadata:  # with a state, it has its cause already
            return await self._explain_end(before, error)
        if (row := self._api.machine().sandbox_by_id(before.id)) is None:
            return error
        # An error of the old node is its answer. But the control plane's own checks fail if a
        # transition begins during the call.
        if _has_moved(before, row) and not isinstance(error, RemoteError | DeadlineError):
            return _repeat(row)
        if self._is_attach and row.interrupted_by and error.reason == NotFoundError.reason:
            if row.placed_epoch != before.placed_epoch and _has_moved(before, row):
                return _repeat(row)  # the node may have got the sandbox back, and not run it yet
            text = f"sandbox {row.name} had to leave its node, and has lost its earlier commands"
            condition = Condition(row.name, row.state.public.name, row.interrupted_by)
            return condition.explain(SandboxGoneError(text))
        return error

    async def _explain_end(self, before: SandboxRow, error: PrismError) -> PrismError:
        def is_known(row: SandboxRow | None) -> bool:
            if row is None:
                return True
            if row.state is SandboxState.QUEUED and row.reason in (NODE_DRAINED, PREEMPTED):
                return True  # its node has reported the end already
            if row.state in STARTING and row.epoch == before.epoch and row.transition is None:
                # A sandbox takes calls before its start is reported, so both reports can be late.
                return error.reason != SandboxGoneError.reason and not is_restorable(row)
            if row.state not in HAS_PROCESSES or row.placed_epoch != before.placed_epoch:
                return True
            return before.node_id not in ("", row.node_id)

        deadline_s = asyncio.get_running_loop().time() + _REPORT_WAIT_S
        try:
            row = await self._waiter.wait_until(before.id, is_known, deadline_s)
        except DeadlineError:
            if error.reason == SandboxGoneError.reason and error.origin == "sandbox":
                return error  # its programs hold up its supervisor, so it has not ended
            # A node without a leader cannot report, and its sandbox may still come back.
            return _repeat(before) if is_restorable(before) else error
        if row is None:
            return error
        was_copied = row.placed_epoch == before.placed_epoch and row.node_id != before.node_id
        has_resumed = was_copied and row.memory_format and row.state in HAS_PROCESSES
        if has_resumed or is_saved_or_saving(row):
            return SandboxSavedError(f"sandbox {row.name} was saved during the call: repeat it")
        if _has_moved(before, row):
            return _repeat(row)
        if error.reason != SandboxGoneError.reason:
            return gone_error(row) or state_error(row)
        if before.state in HAS_FILES - HAS_PROCESSES and row.state is SandboxState.STARTING:
            return error  # a start has interrupted the read of a stopped sandbox's files
        return ended_error(row)


def is_restorable(row: SandboxRow) -> bool:
    """Return whether a sandbox goes on from its history after the loss of its node."""
    return row.spec.on_node_loss is OnNodeLoss.RESTORE


def may_sleep(row: SandboxRow) -> bool:
    """Return whether the idle timeout of a sandbox stops or pauses it, or has done so."""
    # An update may have changed `on_idle` since.
    sleeps = row.reason == IDLE_TIMEOUT and row.state in (SandboxState.PAUSED, SandboxState.STOPPED)
    return sleeps or spec_proto(row.spec).on_idle in SLEEPS


def comes_back(row: SandboxRow, cause: PrismError) -> bool:
    """Return whether the gate repeats a call after this result of `Gate.explain`."""
    return is_restorable(row) and cause.reason in _ABSENT


def _has_moved(before: SandboxRow, row: SandboxRow) -> bool:
    """Return whether a restorable sandbox has left its node, or is about to."""
    if row.detached is not None:
        return before.detached is None
    has_arrived = row.placed_epoch != before.placed_epoch and row.state in HAS_PROCESSES
    return is_recovering_from_history(row) or (has_arrived and is_restorable(row))


def _unreachable(row: SandboxRow) -> NodeUnreachableError:
    return NodeUnreachableError(
        f"prism-agent on node {row.node_name} does not answer; if the node is lost, sandbox "
        f"{row.name} is restored on another node, so try again",
        retry_after_s=1.0,
    )


def _repeat(row: SandboxRow) -> SandboxSavedError:
    return SandboxSavedError(f"sandbox {row.name} moves to another node: repeat the call")


async def use_disk(
    api: ApiContext,
    context: Context,
    reference: str,
    work: Callable[[SandboxRow], Awaitable[_Result]],
) -> _Result:
    """Pass the gate with a call that copies the disk of a sandbox."""
    gate = Gate(api, context, HAS_DISK)
    return await gate.call(await gate.enter(reference), work)
