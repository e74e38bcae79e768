"""Holds the end of a cell's response until its files would outlive the sandbox's node.

A cell is a request to a port, and the bytes of a port do not pass the node's output gate.
"""

import json
from collections.abc import Awaitable, Callable

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import files
from prism_client.aio.recoveries import send_known_recoveries
from prism_contract.errors import PrismError
from prism_gateway.cluster import Cluster, for_client, get_sandbox, is_public_id
from prism_gateway.e2b.interpreter.start import PORT
from prism_gateway.hosts import SandboxPort
from prism_gateway.responses import Message, Receive, Scope, Send


def is_cell(target: SandboxPort, scope: Scope) -> bool:
    """Return whether a request to a port is a call of `run_code`."""
    if target.port != PORT or scope.get("method") != "POST":
        return False
    return scope["path"].strip("/") == "execute" and is_public_id(target.sandbox)


async def serve_cell(
    cluster: Cluster,
    public_id: str,
    forward: Callable[[Scope, Receive, Send], Awaitable[None]],
    scope: Scope,
    receive: Receive,
    send: Send,
) -> None:
    """Forward a cell to the interpreter. It ends with an error if its files may be lost."""
    connection, sandbox_id = cluster.find(public_id)
    sandbox: pb.Sandbox | None = None
    has_run = False

    async def receive_code() -> Message:
        nonlocal sandbox
        # Now the proxy has checked the client's access, and the cell cannot have begun.
        if sandbox is None:
            sandbox = await get_sandbox(connection, sandbox_id)
        return await receive()

    async def send_events(message: Message) -> None:
        nonlocal has_run
        if message["type"] == "http.response.start":
            has_run = message["status"] == 200
        elif has_run and not message.get("more_body") and sandbox and _is_restorable(sandbox):
            await send({**message, "more_body": True})
            body = b""
            try:
                # After a recovery, the call reaches another node, which lacks the cell's files.
                with send_known_recoveries(sandbox.recoveries):
                    await files.protect(for_client(connection, sandbox))
            except PrismError as error:
                body = _error_event(error)
            message = {"type": "http.response.body", "body": body}
        await send(message)

    await forward(scope, receive_code, send_events)


def _is_restorable(sandbox: pb.Sandbox) -> bool:
    return sandbox.spec.on_node_loss == pb.ON_NODE_LOSS_RESTORE


def _error_event(error: PrismError) -> bytes:
    text = f"The cell has run, but its changes to files may be lost: check them. {error.message}"
    event = {"type": "error", "name": "NotProtected", "value": text, "traceback": text}
    return json.dumps(event).encode() + b"\n"
