"""Forwards one HTTP request to a program in a sandbox."""

import asyncio
from contextlib import suppress
from typing import Final

from prism_contract.errors import PrismError
from prism_gateway.ports import headers
from prism_gateway.ports.credentials import NEW_HOST
from prism_gateway.ports.programs import ProgramConnection
from prism_gateway.responses import (
    DisconnectedError,
    Receive,
    Scope,
    Send,
    read_chunks,
    run_until_first_ends,
    wait_for_disconnect,
)

#: After this time, the gateway checks whether the client still waits for the response, and whether
#: the sandbox runs. Most responses are complete earlier, so they need no task for this check. Such
#: a task would add 25% to the CPU time of a request.
_WATCH_DELAY_S: Final = 0.5


def has_body(scope: Scope) -> bool:
    """Return whether a request has a body."""
    return any(name in (b"content-length", b"transfer-encoding") for name, _ in scope["headers"])


async def forward_request(
    program: ProgramConnection, scope: Scope, receive: Receive, send: Send
) -> None:
    """Send a request to the program, and its response to the client, both as they arrive.

    Raises:
        DisconnectedError: The client has gone before the response was complete.
        PrismError: The program has not answered.
    """
    fields = headers.to_program(scope["headers"], scope["scheme"], scope.get(NEW_HOST, ""))
    is_with_body = has_body(scope)
    # The header `Connection` can name `Content-Length`, which then does not reach the program.
    is_chunked = is_with_body and all(name != b"content-length" for name, _ in fields)
    if is_chunked:
        fields.append((b"transfer-encoding", b"chunked"))
    target = scope["raw_path"]
    if scope["query_string"]:
        target += b"?" + scope["query_string"]
    await program.send_head(scope["method"], target, headers.capitalize(fields))
    if not is_with_body:
        watch = _Watch(program, receive)
        try:
            await _send_response(program, send)
        except PrismError:
            if watch.client_has_gone:
                raise DisconnectedError from None
            raise
        finally:
            watch.end()
        return

    async def send_body() -> None:
        async for chunk in read_chunks(receive):
            size = b"%x\r\n" % len(chunk) if is_chunked else b""
            await program.tunnel.write(size + chunk + (b"\r\n" if is_chunked else b""))
        if is_chunked:
            await program.tunnel.write(b"0\r\n\r\n")
        await wait_for_disconnect(receive)

    await run_until_first_ends(_send_response(program, send), send_body())


async def _send_response(program: ProgramConnection, send: Send) -> None:
    status, fields = await program.read_head()
    answer = headers.to_client(fields)
    if status in (204, 304):
        # These never have a body, but uvicorn would demand one of this length.
        answer = headers.remove_pairs(answer, {b"content-length"})
    await send({"type": "http.response.start", "status": status, "headers": answer})
    data = await program.read_body()
    while data:
        # A small response needs a single message.
        is_last = program.is_complete
        await send({"type": "http.response.body", "body": data, "more_body": not is_last})
        if is_last:
            return
        data = await program.read_body()
    await send({"type": "http.response.body", "body": b""})


class _Watch:
    """Interrupts the connection to a program if the client has gone, or the sandbox is paused."""

    def __init__(self, program: ProgramConnection, receive: Receive) -> None:
        self._program = program
        self._receive = receive
        self.client_has_gone = False
        self._task: asyncio.Task[None] | None = None
        self._timer = asyncio.get_running_loop().call_later(_WATCH_DELAY_S, self._begin)

    def end(self) -> None:
        """Stop watching."""
        self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    def _begin(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        program = self._program
        with suppress(PrismError):
            if not program.has_answered and not await program.tunnel.is_running():
                program.tunnel.close()
        await wait_for_disconnect(self._receive)
        self.client_has_gone = True
        program.tunnel.close()
