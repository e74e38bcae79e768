"""Runs a command for an HTTP client, and repeats it if its sandbox moves (docs/adr/0251)."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.results import OutputLostError, check_exit
from prism_client.aio.streams.requests import RequestStream
from prism_client.errors import ClientError
from prism_contract.direct import USE_CONTROL_PLANE
from prism_contract.errors import (
    InvalidArgumentError,
    PrismError,
    SandboxSavedError,
    WrongStateError,
)
from prism_contract.limits import AMOUNT_MAX
from prism_contract.repeats import add_output, with_request_id


class ResponseChecker:
    """Keeps the responses of a command from passing as complete if they are not.

    Args:
        first: The first request of any call with a stream of requests.
    """

    def __init__(self, first: Any) -> None:
        #: The bytes of output that the client has; None if it has asked to skip output.
        self._sequence: int | None = None
        self._has_started = isinstance(first, pb.ExecRequest)
        is_command = isinstance(first, pb.ExecRequest | pb.AttachExecRequest)
        if is_command and not first.start.skip_unread_output:
            after = 0 if self._has_started else first.start.after_sequence
            self._sequence = first.start.received.sequence or after

    def check(self, response: object) -> None:
        """Raise an error in place of output after a gap, or of an exit that the cluster spoiled."""
        if not isinstance(response, pb.ExecResponse):
            return
        if not response.HasField("output"):
            check_exit(response.exit if response.HasField("exit") else response.started.exit)
        elif self._sequence is not None:
            begin = response.output.sequence - len(response.output.data)
            if begin > self._sequence:
                # The call that has started a command misses output only after an outage.
                gap = OutputLostError(begin - self._sequence, is_outage=self._has_started)
                raise WrongStateError(
                    f"{gap.message}; to go on, attach with afterSequence {begin}",
                    reason=gap.reason,
                    metadata={**gap.metadata, "after_sequence": str(begin)},
                )
            self._sequence = response.output.sequence


async def run_command(connection: Connection, requests: Sequence[Any]) -> AsyncIterator[Any]:
    """Yield the responses of Exec, as if one call had brought them. Raises a PrismError."""
    first, *inputs = requests
    first = with_request_id(first)
    if inputs and first.start.detach:
        raise InvalidArgumentError("detach: the call ends at the start, so it cannot send input")
    received = first.start.received
    reconnection = Reconnection(connection, on_sandbox=True)
    run = 0
    while True:
        stream = None
        sending: asyncio.Task[None] | None = None
        try:
            stream = await RequestStream.open(
                connection, lambda it: it.sandboxes.Exec, first, reconnection.attempts
            )
            while (response := await stream.read()) is not None:
                reconnection.reset()
                if response.HasField("started"):
                    earlier_run = run
                    run = response.started.run
                    if run:
                        received.run = received.run or run
                        received.can_repeat = True
                    if not earlier_run:
                        yield response
                    if first.start.detach or response.started.HasField("exit"):
                        return
                    is_input_open = response.started.stdin_sequence < AMOUNT_MAX
                    if is_input_open and sending is None:
                        sending = _start_input(stream, inputs, is_same_run=0 < run == earlier_run)
                    continue
                if run and response.HasField("output"):
                    add_output(received, response.output.stream, response.output.data)
                    received.run = run
                    received.sequence = response.output.sequence
                yield response
                if response.HasField("exit"):
                    return
            return
        except PrismError as error:
            is_unanswered = stream is None or not stream.has_answered
            has_moved = error.reason in (USE_CONTROL_PLANE, SandboxSavedError.reason)
            if not (run or (is_unanswered and has_moved)) or error.reason == "INPUT_INCOMPLETE":
                raise
            await reconnection.wait(error)
        finally:
            if sending is not None:
                sending.cancel()
            if stream is not None:
                stream.cancel()


def _start_input(
    stream: RequestStream, inputs: Sequence[pb.ExecRequest], *, is_same_run: bool
) -> asyncio.Task[None]:
    """Send the input in a task, because a command stops reading while its output is unread."""
    if inputs and is_same_run:
        text = "the connection to the command broke, and a part of its input may be missing"
        raise ClientError(text, reason="INPUT_INCOMPLETE")

    async def send() -> None:
        with suppress(PrismError):  # the reader of the stream gets the same error
            for request in inputs:
                await stream.write(request)
            await stream.end()

    return asyncio.get_running_loop().create_task(send())
