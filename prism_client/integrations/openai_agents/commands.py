"""Commands that keep running while the model does something else."""

import asyncio
import codecs
import time
from contextlib import suppress
from typing import Final

from agents.sandbox.errors import PtySessionNotFoundError
from agents.sandbox.session.pty_types import (
    PTY_PROCESSES_MAX,
    PtyExecUpdate,
    allocate_pty_process_id,
    process_id_to_prune_from_meta,
    truncate_text_by_tokens,
)

from prism_client.aio.exec import AsyncExec
from prism_client.aio.operations.lifecycle import get_with_usage
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.compat import wait_for
from prism_client.integrations.faults import FaultLatch, is_in_recovery
from prism_contract.errors import PrismError

#: Bytes that are kept for the model from the beginning of the output, and from its end. A model
#: cannot read more, and the SDK needs a second per MiB to count the tokens.
_KEPT_BYTES: Final = 256 << 10
#: Exit status of a command whose end is unknown, because its sandbox is gone.
_LOST: Final = 255
#: How long to wait for the last output of a killed command.
_KILL_TIMEOUT_S: Final = 5.0


class NewOutput:
    """The output that the model has not seen yet. The middle is left out if there is too much."""

    def __init__(self) -> None:
        self._begin = bytearray()
        self._end = bytearray()
        self._left_out = 0
        #: The decoder is incremental, because a chunk can end in the middle of a character.
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def add(self, data: bytes) -> None:
        """Add output."""
        free = _KEPT_BYTES - len(self._begin)
        self._begin += data[:free]
        self._end += data[free:]
        # Trim only rarely, because trimming copies the rest.
        if len(self._end) > 2 * _KEPT_BYTES:
            self._left_out += len(self._end) - _KEPT_BYTES
            del self._end[:-_KEPT_BYTES]

    def take(self, *, is_last: bool) -> str:
        """Return the buffered output, and clear the buffer."""
        note = f"\n… {self._left_out} bytes left out …\n".encode() if self._left_out else b""
        text = self._decoder.decode(self._begin + note + self._end, is_last)
        self._begin.clear()
        self._end.clear()
        self._left_out = 0
        return text


class RunningCommand:
    """A command that the model can come back to.

    Args:
        process: The command.
        sandbox: Its sandbox.
        faults: The faults of its session.
        has_terminal: Whether it has a terminal, and so accepts input.
    """

    def __init__(
        self, process: AsyncExec, sandbox: AsyncSandbox, faults: FaultLatch, *, has_terminal: bool
    ) -> None:
        self.process = process
        self.has_terminal = has_terminal
        self.last_used_s = time.monotonic()
        #: Exit status; None while the command runs.
        self.exit_code: int | None = None
        self._sandbox = sandbox
        self._faults = faults
        #: The recoveries of the sandbox for which this command has got more time.
        self._recoveries = sandbox._sandbox.recoveries
        self._output = NewOutput()
        self._reader = asyncio.gather(self._read())

    async def _read(self) -> None:
        """Receive the output until the command ends, so that it never has to wait for the model."""
        try:
            with self._faults.guard():
                async for output in self.process:
                    self._output.add(output.data)
                result = await self.process.wait()
            self.exit_code = result.exit_code
        except PrismError as error:
            self._output.add(f"prism: {error.message}\n".encode())
            self.exit_code = _LOST
        finally:
            self.process.disconnect()

    async def collect(self, time_ms: int) -> str:
        """Return new output after a time, or as soon as the command ends."""
        self.last_used_s = time.monotonic()
        await asyncio.wait([self._reader], timeout=time_ms / 1000)
        while not self._reader.done() and await self._is_delayed():
            await asyncio.wait([self._reader], timeout=time_ms / 1000)
        self._faults.check()
        return self._output.take(is_last=self.exit_code is not None)

    async def _is_delayed(self) -> bool:
        """Return whether a recovery may have used the time that the model wanted to wait."""
        with suppress(PrismError):  # the stream reports what matters
            # If the node is silent, this waits until it answers or is lost.
            record = await get_with_usage(self._sandbox._connection, self._sandbox.id)
            if is_in_recovery(record):
                return True
            known = self._recoveries
            self._recoveries = record.recoveries
            return known != record.recoveries
        return False

    async def kill(self) -> None:
        """Kill the command, and wait for its end."""
        with suppress(PrismError):
            await self.process.kill()
        with suppress(asyncio.TimeoutError):
            await wait_for(self._reader, _KILL_TIMEOUT_S)


class RunningCommands:
    """The running commands of a session, by the session ids that the model uses."""

    def __init__(self) -> None:
        self._commands: dict[int, RunningCommand] = {}

    def get(self, number: int) -> RunningCommand:
        """Return a command.

        Raises:
            PtySessionNotFoundError: It has ended, or there was none.
        """
        if number not in self._commands:
            raise PtySessionNotFoundError(session_id=number)
        return self._commands[number]

    async def add(self, command: RunningCommand) -> int:
        """Add a command, and return its number. If there are too many, an old one is killed."""
        number: int = allocate_pty_process_id(set(self._commands))
        self._commands[number] = command
        if len(self._commands) > PTY_PROCESSES_MAX:
            uses = [
                (number, each.last_used_s, each.exit_code is not None)
                for number, each in self._commands.items()
            ]
            oldest = process_id_to_prune_from_meta(uses)
            if oldest is not None:
                await self._commands.pop(oldest).kill()
        return number

    async def collect(self, number: int, time_ms: int, max_tokens: int | None) -> PtyExecUpdate:
        """Return new output of a command, and forget the command if it has ended."""
        command = self.get(number)
        text, token_count = truncate_text_by_tokens(await command.collect(time_ms), max_tokens)
        if command.exit_code is not None:
            self._commands.pop(number, None)
        return PtyExecUpdate(
            process_id=number if command.exit_code is None else None,
            output=text.encode(),
            exit_code=command.exit_code,
            original_token_count=token_count,
        )

    async def kill_all(self) -> None:
        """Kill all commands, and wait for their end."""
        commands = list(self._commands.values())
        self._commands.clear()
        await asyncio.gather(*(command.kill() for command in commands))
