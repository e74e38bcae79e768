"""Creates, changes and deletes one sandbox. A sandbox that fails to start is deleted."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_client.aio.cleanup import complete
from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.images import new_request
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import START_TIMEOUT_S, SandboxOptions, start_timeout_s
from prism_client.aio.watching import (
    READY,
    is_moving,
    report_refusals,
    starts_now,
    wait_until,
)
from prism_client.errors import UnreachableError
from prism_client.failures import Deadline, may_have_had_effect
from prism_client.options.apply import name_option
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.repeats import with_request_id

#: Limit for deleting a sandbox whose creation failed or was cancelled.
CLEANUP_TIMEOUT_S: Final = 10.0


async def create_sandbox(
    connection: Connection, image: str, options: SandboxOptions
) -> tuple[Connection, pb.Sandbox, snapshot_pb2.Snapshot | None]:
    """Create a sandbox, and wait until it accepts commands. If that fails, delete it.

    Returns:
        The arguments of `AsyncSandbox`.
    """
    timeout_s = start_timeout_s(options)
    request, snapshot = await new_request(connection, image, options)
    return *await start_sandbox(connection, request, timeout_s), snapshot


async def start_sandbox(
    connection: Connection,
    request: pb.CreateSandboxRequest,
    timeout_s: float = START_TIMEOUT_S,
    on_create: Callable[[str], None] = lambda _: None,
    *,
    may_be_repeated: bool = False,
    until_ready: bool = False,
) -> tuple[Connection, pb.Sandbox]:
    """Create a sandbox as `create_sandbox` does, from a finished request.

    `on_create` gets the id of the sandbox before the wait for its start. With `may_be_repeated`,
    a sandbox whose answer is lost stays, so that a call with the same request id can return it.
    The wait ends when the sandbox accepts commands, so its start can still fail afterwards. With
    `until_ready`, it ends only when the start has succeeded.
    """
    request = with_request_id(request)  # `_undo_create` sends it again
    sandbox = pb.Sandbox()
    deadline = Deadline(timeout_s)
    try:
        sandbox = await sandboxes.create(
            connection, request, timeout_s if request.wait_for_quota else None
        )
        on_create(sandbox.id)
        if request.wait_for_quota:
            timeout_s = deadline.left_s
        return connection, await wait_until(
            connection,
            sandbox,
            READY,
            on_change=report_refusals(),
            timeout_s=timeout_s,
            waits_for_node=request.wait_for_node,
            is_enough=lambda seen: not until_ready and starts_now(seen),
        )
    except PrismError as error:
        if sandbox.id or (may_have_had_effect(error) and not may_be_repeated):
            await complete(lambda: _undo_create(connection, sandbox.id, request))
        error.message = name_option(error.message)
        raise
    except BaseException:  # cancelled
        await complete(lambda: _undo_create(connection, sandbox.id, request))
        raise


async def _undo_create(
    connection: Connection, sandbox_id: str, request: pb.CreateSandboxRequest
) -> None:
    """Delete a sandbox whose creation failed or was cancelled, perhaps before its id was known."""
    if not sandbox_id:
        # The request id makes the server return the sandbox that it has created, if any.
        request.wait_for_quota = False
        request.wait_until = pb.WAIT_UNTIL_COMMITTED
        try:
            created = await sandboxes.create(connection, request, CLEANUP_TIMEOUT_S)
        except PrismError:
            return
        sandbox_id = created.id
    await delete_quietly(connection, sandbox_id)


async def update_options(sandbox: SandboxRef, changes: pb.UpdateSandboxRequest) -> None:
    """Change the settings of a sandbox. An error names the SDK's option, not the API's field."""
    try:
        await sandboxes.update(sandbox, changes)
    except PrismError as error:
        error.message = name_option(error.message)
        raise


async def restart_sandbox(sandbox: SandboxRef) -> None:
    """Stop a sandbox unless it is stopped, start it, and wait until it accepts commands."""
    if (await sandboxes.get(sandbox)).state != pb.SANDBOX_STATE_STOPPED:
        await (await sandboxes.stop(sandbox)).wait()
    await (await sandboxes.start(sandbox)).wait(report_refusals())


async def delete_sandbox(
    connection: Connection, sandbox_id: str, timeout_s: float | None = None
) -> None:
    """Delete a sandbox at once, even if commands are running in it."""
    with suppress(NotFoundError):
        await sandboxes.delete(SandboxRef(connection, sandbox_id), timeout_s=timeout_s)


async def delete_quietly(connection: Connection, sandbox_id: str) -> None:
    """Delete a sandbox after another error. Ignore failures, which would hide that error."""
    with suppress(PrismError):
        await complete(lambda: delete_sandbox(connection, sandbox_id, CLEANUP_TIMEOUT_S))


async def get_with_usage(connection: Connection, sandbox_id: str) -> pb.Sandbox:
    """Return a sandbox. If it runs or recovers, wait until its node reports its usage too.

    Raises:
        UnreachableError: The node has not answered within the connection's timeout.
    """
    reconnection: Reconnection | None = None
    while True:
        record = await sandboxes.get(SandboxRef(connection, sandbox_id), with_usage=True)
        is_alive = record.state == pb.SANDBOX_STATE_READY or is_moving(record)
        if record.HasField("usage") or not is_alive:
            return record
        is_restorable = record.spec.on_node_loss == pb.ON_NODE_LOSS_RESTORE
        reconnection = reconnection or Reconnection(connection, on_sandbox=is_restorable)
        node = f"node {record.node_name}" if record.node_name else "the sandbox's node"
        await reconnection.wait(UnreachableError(f"{node} does not answer"))
