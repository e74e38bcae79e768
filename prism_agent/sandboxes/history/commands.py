"""Takes a client's stream to a command through the gate of its sandbox (docs/adr/0251)."""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from signal import SIGKILL
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.gate import messages
from prism_agent.gate.model import Call, Exposure, Loss, key_of
from prism_agent.sandboxes.execs.exec import Exec, request_digest
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.history.gate import OutputGate, exposure_of
from prism_agent.sandboxes.history.results import Comparison
from prism_contract.errors import WrongStateError
from prism_contract.limits import HISTORY_OUTPUT_BYTES_DEFAULT
from prism_contract.repeats import COMMAND_INTERRUPTED

#: A stream begins this late if its command still runs. Shorter commands are never seen half done,
#: so they need no record of their own, and their repeats can contradict nothing.
_QUIET_S: Final = 0.2
#: The last output of a command waits with its exit status, unless its step may not keep all of it.
_HELD_BYTES_MAX: Final = HISTORY_OUTPUT_BYTES_DEFAULT


class GatedCommand:
    """One call of Exec or AttachExec on a restorable sandbox. Call `close` at its end.

    Args:
        gate: The gate of the sandbox.
        received: What the client has got from earlier calls.
    """

    def __init__(self, gate: OutputGate, received: pb.ReceivedOutput) -> None:
        self._gate = gate
        self._received = received
        self.execs = gate.recorder.handle.execs
        self._comparison = Comparison(received, gate.writer.run)
        self._is_released = False
        #: The command as the ledger names it; None unless this call adds it to the ledger.
        self._text: str | None = None

    def close(self) -> None:
        """Mark the command as answered. A drain waits for all unanswered commands."""
        self.execs.owed_results.discard(self)

    @property
    def after_sequence(self) -> int:
        """From where `responses` needs the output."""
        return self._comparison.after_sequence if self._comparison.is_equal else 0

    async def start(
        self, start: pb.ExecStart, prepare: Callable[[], Awaitable[ExecManager]]
    ) -> Exec:
        """Start a command, unless it has run. `prepare` waits until the sandbox can take it."""
        gate = self._gate
        # Each run of a request has the same id, so clients can still name the command.
        name = f"{start.request_id} {request_digest(start)}"
        exec_id = f"ex-{hashlib.blake2b(name.encode(), digest_size=10).hexdigest()}"

        async def admit() -> None:
            try:
                await self._admit(start, exec_id)
            except BaseException:
                self._drop_unless_started(exec_id)
                raise

        async with gate.scope(admit, key_of(exec_id)):
            try:
                return await self._start(start, exec_id, await prepare())
            finally:
                self._drop_unless_started(exec_id)

    def _drop_unless_started(self, exec_id: str) -> None:
        """Forget a command that has never run. During a turn, `launch_failed` leaves it."""
        if self.execs.find(exec_id) is None:
            self._gate.ledger.drop(key_of(exec_id))

    async def _admit(self, start: pb.ExecStart, exec_id: str) -> None:
        gate = self._gate
        key = key_of(exec_id)
        if self.execs.find(exec_id) is not None:
            return
        if start.helper or start.restarts:
            await (gate.admit() if start.helper else gate.admit(key, ignores_losses=True))
            return
        self._text = await gate.writer.name_call(_argv_of(start))
        await gate.admit(key)
        if self._received.run and key not in gate.ledger.in_doubt and gate.can_change_outside:
            # Its client knows of a first run, so a replica may have lost the last checkpoint.
            call = Call(key, self._text, Exposure.NETWORK)
            await gate.fail(messages.describe(Loss(calls=(call,))))

    async def _start(self, start: pb.ExecStart, exec_id: str, execs: ExecManager) -> Exec:
        gate = self._gate
        if self._text is None:
            return await execs.start(start, exec_id)
        exposure = _exposure_of(start)
        if exposure is Exposure.NONE:
            execs.owed_results.add(self)  # its step may keep only a part of the result
            exposure = Exposure.NETWORK if gate.can_change_outside else exposure
        await gate.begin(key_of(exec_id), self._text, exposure, is_retry=bool(self._received.run))
        await gate.writer.wait_for_files()
        return await execs.start(start, exec_id)

    async def attach(self, start: pb.AttachStart) -> Exec:
        """Return a command of this node, or raise the error that says how its client goes on."""
        gate = self._gate
        received = self._received
        key = key_of(start.exec_id)
        is_other_run = received.run not in (0, gate.writer.run)
        if (exec_ := self.execs.find(start.exec_id)) is not None:
            if received.run and self._comparison.is_equal:
                gate.ledger.caught_up(key)
            if not received.can_repeat:  # another client may send input, and compares no output
                gate.ledger.expose(key, Exposure.BACKGROUND)
                await gate.commit()
            return exec_
        if is_other_run and received.can_repeat:
            text = "the command ran on another node: send it again, with the same request id"
            raise WrongStateError(text, reason=COMMAND_INTERRUPTED)
        if is_other_run or key in gate.ledger.finished or gate.ledger.is_lost(key):
            gate.ledger.expose(key, Exposure.BACKGROUND)
            await gate.admit(key)
            await gate.fail(f"Command {start.exec_id} has ended, and its result is lost")
        return self.execs.get(start.exec_id)

    async def release_start(self, exec_: Exec, start: pb.ExecStart) -> None:
        """Wait until the caller may know that its command has started."""
        gate = self._gate
        key = key_of(exec_.record.exec_id)
        if self._comparison.is_equal:
            gate.ledger.caught_up(key)
        if start.buffered and _exposure_of(start) is Exposure.NONE:
            return
        if not (start.stdin or start.detach or exec_.record.terminal):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_QUIET_S):
                    await exec_.wait()
        if exec_.record.settled:
            await self.release_result(exec_)
            return
        gate.ledger.expose(key, Exposure.CALLER)
        await gate.commit()

    def describe(self, started: pb.ExecStarted) -> None:
        """Add to the first response what the client needs for a repeat."""
        started.run = self._gate.writer.run
        if started.HasField("exit"):
            started.exit.durable_step = self._gate.durable_step

    async def release_result(self, exec_: Exec) -> None:
        """Wait until the exit status of a command may leave the node."""
        if self._is_released:
            return
        if exec_.record.helper:
            await self._gate.recorder.save_changes()
        await self._gate.release(key_of(exec_.record.exec_id))
        self._is_released = True

    async def responses(self, exec_: Exec, source: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Yield the responses of `streams.follow` that continue what the client has."""
        comparison = self._comparison
        key = key_of(exec_.record.exec_id)
        async for response in source:
            is_output = isinstance(response, bytes)
            if comparison.is_equal:
                if not is_output or _has_short_result(exec_):
                    await self.release_result(exec_)
                else:
                    await self._gate.release_part(key)
                if not is_output:
                    response.exit.durable_step = self._gate.durable_step
                yield response
                continue
            if is_output:
                comparison.add(output := pb.ExecResponse.FromString(response).output)
            if not is_output or comparison.is_equal is False:
                await self._fail_with_other_output(exec_)
            if comparison.is_equal:
                self._gate.ledger.caught_up(key)
                await self._gate.release_part(key)
                if output.data:
                    yield pb.ExecResponse(output=output)

    async def _fail_with_other_output(self, exec_: Exec) -> None:
        if exec_.running and self._received.can_repeat:
            self.execs.signal(exec_, SIGKILL)
            await exec_.wait()
        text = await self._gate.writer.name_call(exec_.record.argv)
        await self._gate.diverged(key_of(exec_.record.exec_id), text)


def _has_short_result(exec_: Exec) -> bool:
    return exec_.record.settled and bool(exec_.header and exec_.header.sequence <= _HELD_BYTES_MAX)


def _argv_of(start: pb.ExecStart) -> list[str]:
    return [*(start.listed_argv or start.argv or [start.command or "the command of the image"])]


def _exposure_of(start: pb.ExecStart) -> Exposure:
    return exposure_of(has_terminal=start.HasField("terminal"), is_detached=start.detach)
