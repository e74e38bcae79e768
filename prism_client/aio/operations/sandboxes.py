"""Reads and changes the record of one sandbox: its settings and its state."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.watching import PAUSED, READY, SAVED, condition_of, wait_limit_s, wait_until
from prism_client.arguments import check_text, to_duration
from prism_contract.errors import AmbiguousError, NotFoundError
from prism_contract.names import validate_name
from prism_contract.rpc.status import RemoteError

#: A node needs milliseconds to measure. After this time `measure` reports an error for the node.
MEASURE_TIMEOUT_S: Final = 5.0
#: The server accepts at most 1,000 ids in one call.
_MEASURE_IDS_MAX: Final = 1000


async def get(
    sandbox: SandboxRef,
    *,
    with_usage: bool = False,
    with_history: bool = False,
    with_explanation: bool = False,
    with_activity: bool = False,
    stale: bool = False,
    timeout_s: float | None = None,
) -> pb.Sandbox:
    """Return the current record of a sandbox. The cluster also accepts a prefix of a name or id."""
    request = pb.GetSandboxRequest(
        sandbox=sandbox.id,
        with_usage=with_usage,
        with_history=with_history,
        with_explanation=with_explanation,
        with_activity=with_activity,
        consistency=pb.CONSISTENCY_STALE if stale else pb.CONSISTENCY_UNSPECIFIED,
    )
    return await sandbox.connection.call(
        lambda stubs: stubs.sandboxes.GetSandbox, request, timeout_s
    )


async def find_sandbox(connection: Connection, name: str) -> tuple[Connection, pb.Sandbox]:
    """Find a sandbox by its id or exact name. Use REGION/NAME for one in another region.

    Returns:
        The arguments of `AsyncSandbox`.
    """
    region, _, name = check_text("name", name).rpartition("/")
    if region:
        connection = connection.in_region(validate_name(region, "region"))
    # The server also matches a prefix, but the SDK needs an exact match.
    try:
        sandbox = await get(SandboxRef(connection, name))
    except AmbiguousError:
        raise NotFoundError(f"no sandbox {name!r}; several names or ids begin with it") from None
    if name not in (sandbox.id, sandbox.name):
        raise NotFoundError(f"no sandbox {name!r}; did you mean {sandbox.name}?")
    # For a while after a deletion, the server still returns the sandbox.
    if sandbox.state in (pb.SANDBOX_STATE_DELETING, pb.SANDBOX_STATE_DELETED):
        raise condition_of(sandbox).explain(NotFoundError(f"sandbox {name} was deleted"))
    return connection, sandbox


async def update(sandbox: SandboxRef, changes: pb.UpdateSandboxRequest) -> pb.Sandbox:
    """Change the settings that are set in `changes`, and return the new record."""
    changes.sandbox = sandbox.id
    return await sandbox.connection.call(lambda stubs: stubs.sandboxes.UpdateSandbox, changes)


async def list_connections(
    sandbox: SandboxRef, *, only_refused: bool = False
) -> pb.ListConnectionsResponse:
    """Return the allowed and refused connections of a sandbox."""
    request = pb.ListConnectionsRequest(sandbox=sandbox.id, only_refused=only_refused)
    return await sandbox.connection.call(lambda stubs: stubs.sandboxes.ListConnections, request)


async def delete(
    sandbox: SandboxRef, *, force: bool = True, wait: bool = False, timeout_s: float | None = None
) -> pb.Sandbox:
    """Delete a sandbox. With `wait`, return only after its node has removed it."""
    request = pb.DeleteSandboxRequest(sandbox=sandbox.id, force=force, wait=wait)
    return await sandbox.connection.call(
        lambda stubs: stubs.sandboxes.DeleteSandbox, request, timeout_s
    )


@dataclass(frozen=True, slots=True)
class Transition:
    """A change of state that the cluster has accepted, and that the node may still work on.

    Attributes:
        connection: The connection to the sandbox's region.
        record: The sandbox when the cluster accepted the change.
        wanted: The state at the end of the change.
        starting_from: Final states that are expected at first, and do not end the wait.
        extra_time_s: Added to the limit of the wait.
    """

    connection: Connection
    record: pb.Sandbox
    wanted: int
    starting_from: Collection[int] = ()
    extra_time_s: float = 0.0

    async def wait(self, on_change: Callable[[pb.Sandbox], None] = lambda _: None) -> pb.Sandbox:
        """Return the sandbox when it has the wanted state."""
        limit_s = wait_limit_s(self.connection, self.record) + self.extra_time_s
        return await wait_until(
            self.connection, self.record, self.wanted, self.starting_from, on_change, limit_s
        )


async def pause(sandbox: SandboxRef, *, to_disk: bool = False) -> Transition:
    """Begin to freeze all processes, or to checkpoint them to disk."""
    request = pb.PauseSandboxRequest(sandbox=sandbox.id, to_disk=to_disk)
    record = await sandbox.connection.call(lambda stubs: stubs.sandboxes.PauseSandbox, request)
    return Transition(sandbox.connection, record, SAVED if to_disk else PAUSED)


async def resume(sandbox: SandboxRef) -> Transition:
    """Begin to continue the processes of a paused sandbox."""
    request = pb.ResumeSandboxRequest(sandbox=sandbox.id)
    record = await sandbox.connection.call(lambda stubs: stubs.sandboxes.ResumeSandbox, request)
    return Transition(sandbox.connection, record, READY)


async def stop(sandbox: SandboxRef, *, grace_period_s: float | None = None) -> Transition:
    """Begin to end all processes. The files stay."""
    request = pb.StopSandboxRequest(sandbox=sandbox.id, grace_period=to_duration(grace_period_s))
    record = await sandbox.connection.call(lambda stubs: stubs.sandboxes.StopSandbox, request)
    stopped = pb.SANDBOX_STATE_STOPPED
    return Transition(sandbox.connection, record, stopped, extra_time_s=grace_period_s or 0.0)


async def start(sandbox: SandboxRef, *, only_if_idle: bool = False) -> Transition:
    """Begin to make a sandbox run, from any state in which it can."""
    request = pb.StartSandboxRequest(sandbox=sandbox.id, only_if_idle=only_if_idle)
    record = await sandbox.connection.call(lambda stubs: stubs.sandboxes.StartSandbox, request)
    return Transition(sandbox.connection, record, READY, (pb.SANDBOX_STATE_STOPPED,))


async def create(
    connection: Connection, request: pb.CreateSandboxRequest, timeout_s: float | None = None
) -> pb.Sandbox:
    """Create a sandbox, and return it as it was committed, usually PENDING or SCHEDULED."""
    return await connection.call(lambda stubs: stubs.sandboxes.CreateSandbox, request, timeout_s)


async def measure(
    connection: Connection, sandboxes: Iterable[pb.Sandbox]
) -> tuple[dict[str, pb.SandboxUsage], dict[str, RemoteError]]:
    """Return the usage by sandbox id, and errors by node id. A node that fails gets no retry."""
    by_node: dict[str, list[str]] = defaultdict(list)
    for sandbox in sandboxes:
        by_node[sandbox.node_id].append(sandbox.id)
    requests = [
        pb.MeasureSandboxesRequest(node=node, sandbox_ids=ids[first : first + _MEASURE_IDS_MAX])
        for node, ids in by_node.items()
        for first in range(0, len(ids), _MEASURE_IDS_MAX)
    ]
    usages: dict[str, pb.SandboxUsage] = {}
    errors: dict[str, RemoteError] = {}
    answers = await connection.call_each_once(
        lambda stubs: stubs.sandboxes.MeasureSandboxes, requests, MEASURE_TIMEOUT_S
    )
    for request, answer in zip(requests, answers, strict=True):
        if isinstance(answer, RemoteError):
            errors[request.node] = answer
        else:
            usages.update({usage.sandbox_id: usage for usage in answer.usages})
    return usages, errors


async def probe(connection: Connection, timeout_s: float) -> None:
    """Check that a control node serves calls for sandboxes. That needs no leader."""
    request = pb.ListSandboxesRequest(page_size=1, consistency=pb.CONSISTENCY_STALE)
    await connection.call(lambda stubs: stubs.sandboxes.ListSandboxes, request, timeout_s)
