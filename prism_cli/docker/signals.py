"""Sends signals to the command of a container, also while a recovery starts it again."""

import asyncio
import math
import time
from contextlib import suppress
from typing import Final

from prism_cli.docker.http import DockerError
from prism_cli.docker.state import ContainerState
from prism_cli.docker.values import SIGKILL
from prism_client.aio.operations import commands
from prism_contract.errors import PrismError, SandboxGoneError, SandboxRestoredError
from prism_contract.reasons import has_trait

#: The pause before another attempt to deliver a signal to a command that does not run now.
_SIGNAL_AGAIN_S: Final = 0.1
#: The attempts end after this time. A command starts again within seconds after its recovery.
_SIGNAL_TIMEOUT_S: Final = 30.0


class SignalSender:
    """Sends signals to the command of one container."""

    def __init__(self, container: ContainerState) -> None:
        self._container = container
        #: The last signal with which a client has tried to stop this run, or 0.
        self.stop_signal = 0

    async def repeat_stop_signal(self) -> None:
        """Send the signal that stops the container to a command that has started again."""
        if self.stop_signal:
            with suppress(PrismError):  # the command's stream reports a fault
                await self.send(self.stop_signal)

    async def deliver(self, signal: int, runs: int) -> None:
        """Send a signal until the command has got it, or has exited by itself.

        After a recovery, the signal can reach the next node before the command does.
        """
        end_s = math.inf
        while self._container.runs == runs:
            refusal = await self.send(signal)
            if refusal is None or refusal.reason == "EXEC_ENDED":
                if self._container.is_stopped and self._container.runs == runs:
                    self.stop_signal = signal
                return
            end_s = min(end_s, time.monotonic() + _SIGNAL_TIMEOUT_S)
            if time.monotonic() >= end_s:
                raise DockerError(
                    500, f"{self._container.name} did not get the signal: {refusal.message}"
                )
            await asyncio.sleep(_SIGNAL_AGAIN_S)
        raise DockerError(
            409, f"{self._container.name} did not get the signal: it is not running any more"
        )

    async def send(self, signal: int) -> PrismError | None:
        """Send a signal once. Return the error if the command does not run now."""
        if (box := self._container.box) is None or (stream := self._container.stream) is None:
            return None
        try:
            await commands.kill(
                box.reference, stream.exec_id, signal, first_process_only=signal != SIGKILL
            )
        except PrismError as error:
            # The stream of the command says why it does not run.
            is_lost = isinstance(error, SandboxGoneError | SandboxRestoredError)
            if not is_lost and not has_trait(error.reason, "not_running"):
                raise
            return error
        return None
