"""Watches sandboxes, and waits until they are in a certain state."""

import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from typing import Final

import grpc
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection, Reconnection
from prism_client.enums import state_name
from prism_client.errors import ClientError, UnreachableError
from prism_client.failures import Deadline
from prism_contract.causes import CLUSTER_FULL, Condition
from prism_contract.errors import DeadlineError, PrismError, SandboxGoneError
from prism_contract.reasons import REPEAT, has_trait
from prism_contract.rpc.status import RemoteError, to_status

logger = logging.getLogger(__name__)

READY: Final = pb.SANDBOX_STATE_READY
PAUSED: Final = pb.SANDBOX_STATE_PAUSED
SAVED: Final = pb.SANDBOX_STATE_SAVED
#: A sandbox does not leave these states by itself, except to become DELETED.
_END_STATES: Final = frozenset(
    {
        pb.SANDBOX_STATE_STOPPED,
        pb.SANDBOX_STATE_SAVED,
        pb.SANDBOX_STATE_FAILED,
        pb.SANDBOX_STATE_LOST,
        pb.SANDBOX_STATE_DELETING,
        pb.SANDBOX_STATE_DELETED,
    }
)
#: States from which a sandbox becomes READY by itself.
_STARTING: Final = frozenset(
    {
        pb.SANDBOX_STATE_PENDING,
        pb.SANDBOX_STATE_QUEUED,
        pb.SANDBOX_STATE_SCHEDULED,
        pb.SANDBOX_STATE_STARTING,
    }
)
#: Reason of a PENDING sandbox that no existing node can run, even if the nodes were empty.
NO_SUITABLE_NODE: Final = "NO_SUITABLE_NODE"
#: The node does not have the image of a new sandbox yet.
PULLING_IMAGE: Final = "PULLING_IMAGE"
#: The sandbox starts when the sandboxes that it preempts have stopped.
_PREEMPTING: Final = "PREEMPTING"
_NUMBER: Final = re.compile(r"[0-9.]+")
#: Timeout for the call that asks why a wait took too long.
_EXPLAIN_TIMEOUT_S: Final = 2.0
#: A server can reach a deadline this much earlier than its client.
_ALMOST_OVER_S: Final = 0.05


async def watch(
    connection: Connection,
    request: pb.WatchSandboxesRequest,
    deadline: Deadline | None = None,
    *,
    needs_leader: bool = False,
) -> AsyncGenerator[pb.Sandbox, None]:
    """Yield each sandbox that changes. A broken stream is resumed at the last revision.

    A control node that is cut off from the others keeps its streams open, but learns of no change.
    With `needs_leader`, a quiet stream is opened again, which such a node refuses.

    Raises:
        RemoteError: OUT_OF_RANGE if the server no longer has the changes since the revision, so
            the caller must list again; DEADLINE_EXCEEDED at the deadline; or the stream broke and
            could not be resumed within the connection's timeout.
        UnreachableError: No control node accepted a connection within the timeout.
    """
    reconnection = Reconnection(connection)
    while True:
        error: PrismError = ClientError(
            "the server ended the watch without a reason", reason="CONNECTION_LOST"
        )
        try:
            timeout_s = None if deadline is None else max(deadline.left_s, 0.001)
            stream = connection.stream(
                lambda stubs: stubs.sandboxes.WatchSandboxes, request, timeout_s
            )
            has_answered = False
            is_quiet = False
            async with aclosing(stream):
                async for response in stream:
                    reconnection.reset()
                    # The first response only confirms the revision.
                    is_quiet = has_answered and response.revision == request.revision
                    has_answered = True
                    request.revision = response.revision or request.revision
                    for sandbox in response.sandboxes:
                        yield sandbox
                    if needs_leader and is_quiet:
                        break
            if needs_leader and is_quiet:
                continue
        except (RemoteError, UnreachableError) as broken:
            error = broken
        # Just before the deadline, the server has no time to confirm its leader, and reports a
        # leader error instead of the timeout.
        if deadline is not None and deadline.left_s < _ALMOST_OVER_S:
            raise RemoteError(to_status(DeadlineError("the time of the watch is over")))
        await reconnection.wait(error)


async def wait_until(
    connection: Connection,
    sandbox: pb.Sandbox,
    wanted: int,
    starting_from: Collection[int] = (),
    on_change: Callable[[pb.Sandbox], None] = lambda _: None,
    timeout_s: float | None = None,
    waits_for_node: bool = False,
    is_enough: Callable[[pb.Sandbox], bool] = lambda _: False,
) -> pb.Sandbox:
    """Wait until a sandbox is in the wanted state, and return it.

    Args:
        connection: The connection to the cluster.
        sandbox: The sandbox as the last response showed it.
        wanted: The state to wait for.
        starting_from: End states that the sandbox is about to leave, such as STOPPED when it
            starts.
        on_change: Called with the sandbox after each change.
        timeout_s: Timeout for the wait. The time while `will_start` is true does not count.
            Default: the connection's timeout.
        waits_for_node: If no existing node can run the sandbox, wait for one that joins.
        is_enough: A predicate that ends the wait early, such as `starts_now`.

    Raises:
        SandboxGoneError: The sandbox was deleted, or is LOST.
        ClientError: The sandbox reached another end state; or no existing node can run it, with the
            reason NO_SUITABLE_NODE; or the time is up, with the reason WAIT_TIMEOUT. The metadata
            has the sandbox's name.
    """
    connection = connection.to(sandbox)
    region = sandbox.region
    limit_s = wait_limit_s(connection, sandbox) if timeout_s is None else timeout_s
    deadline = Deadline(limit_s)
    revision = sandbox.revision
    has_more_time = False
    while True:
        try:
            async for seen in _changes_of(connection, sandbox, revision, deadline):
                sandbox = seen
                sandbox.region = region
                has_more_time = has_more_time or will_start(sandbox)
                if sandbox.reason == NO_SUITABLE_NODE and not waits_for_node:
                    raise _unsuitable(sandbox)
                on_change(sandbox)
                if sandbox.state == wanted or is_enough(sandbox):
                    return sandbox
                if has_trait(sandbox.reason, "failed_change") and sandbox.state in (READY, PAUSED):
                    raise ClientError(f"sandbox {sandbox.name} is still {_describe(sandbox)}")
                if wanted == SAVED and sandbox.state in _STARTING:
                    # The sandbox was saved, and a request has already woken it again.
                    return sandbox
                if wanted == PAUSED and sandbox.state == SAVED:
                    return sandbox
                if sandbox.state in _STARTING:
                    starting_from = ()
                if sandbox.state in _END_STATES and sandbox.state not in starting_from:
                    raise _wrong_end(sandbox)
        except RemoteError as error:
            if error.status_code is grpc.StatusCode.DEADLINE_EXCEEDED:
                if not has_more_time:
                    latest = await get_latest(connection, sandbox)
                    if latest.state != wanted:
                        raise wait_timeout(limit_s, latest, wanted) from None
                    latest.region = region
                    on_change(latest)
                    return latest
                deadline = Deadline(limit_s)
                has_more_time = False
            elif error.status_code is not grpc.StatusCode.OUT_OF_RANGE:
                raise
        # Continue from the current revision. The server may no longer have the changes since the
        # sandbox's own revision, so a watch from there would keep failing.
        page_request = pb.ListSandboxesRequest(page_size=1)
        page = await connection.call(lambda stubs: stubs.sandboxes.ListSandboxes, page_request)
        revision = page.revision
        request = pb.GetSandboxRequest(sandbox=sandbox.id)
        sandbox = await connection.call(lambda stubs: stubs.sandboxes.GetSandbox, request)


async def wait_for_all(
    connection: Connection,
    sandboxes: Sequence[pb.Sandbox],
    wanted: int,
    on_change: Callable[[pb.Sandbox], None] = lambda _: None,
    waits_for_node: bool = False,
    is_enough: Callable[[pb.Sandbox], bool] = lambda _: False,
    timeout_s: float | None = None,
) -> AsyncIterator[tuple[pb.Sandbox, PrismError | None]]:
    """Yield each sandbox when it reaches the wanted state, or with an error if it cannot.

    The remaining sandboxes fail if none of them changes for `timeout_s`, except those for which
    `will_start` is true. `on_change` is called with each sandbox that has not failed. For the other
    arguments see `wait_until`.
    """
    limit_s = connection.timeout_s if timeout_s is None else timeout_s
    for region in sorted({sandbox.region for sandbox in sandboxes}):
        part = [sandbox for sandbox in sandboxes if sandbox.region == region]
        async for sandbox, error in _wait_in_region(
            connection.to(part[0]),
            part,
            wanted,
            on_change=on_change,
            waits_for_node=waits_for_node,
            is_enough=is_enough,
            limit_s=limit_s,
        ):
            sandbox.region = region
            yield sandbox, error


async def _wait_in_region(
    connection: Connection,
    sandboxes: Sequence[pb.Sandbox],
    wanted: int,
    on_change: Callable[[pb.Sandbox], None],
    waits_for_node: bool,
    is_enough: Callable[[pb.Sandbox], bool],
    limit_s: float,
) -> AsyncIterator[tuple[pb.Sandbox, PrismError | None]]:
    waiting = {sandbox.id: sandbox for sandbox in sandboxes}
    deadline = Deadline(limit_s)
    # Start with a watch from the last response. It gives the same information as a list, but
    # sooner.
    records = list(sandboxes)
    revision = min((each.revision for each in sandboxes), default=0)
    while waiting:
        if not revision:
            records, revision = await _list_newest(connection, waiting.keys())
        is_late = deadline.left_s <= 0.0
        listed = {sandbox.id: sandbox for sandbox in records if sandbox.id in waiting}
        for sandbox in list(waiting.values()):
            if (seen := listed.get(sandbox.id)) is None:
                seen = pb.Sandbox(id=sandbox.id, name=sandbox.name, state=pb.SANDBOX_STATE_DELETED)
            is_final, error = _check_state(seen, wanted, waits_for_node)
            is_final = is_final or is_enough(seen)
            if error is None:
                on_change(seen)
            waiting[sandbox.id] = seen
            if is_late and not (is_final or will_start(seen) or will_start(sandbox)):
                is_final = True
                error = wait_timeout(limit_s, seen, wanted)
            if is_final:
                del waiting[sandbox.id]
                deadline = Deadline(limit_s)
                yield seen, error
        if not waiting:
            return
        if is_late:
            deadline = Deadline(limit_s)
        request = pb.WatchSandboxesRequest(revision=revision)
        try:
            async for sandbox in watch(connection, request, deadline):
                if sandbox.id not in waiting:
                    continue
                deadline = Deadline(limit_s)
                is_final, error = _check_state(sandbox, wanted, waits_for_node)
                is_final = is_final or is_enough(sandbox)
                if error is None:
                    on_change(sandbox)
                if is_final:
                    del waiting[sandbox.id]
                    yield sandbox, error
                if not waiting:
                    return
        except RemoteError as broken:
            list_again = (grpc.StatusCode.OUT_OF_RANGE, grpc.StatusCode.DEADLINE_EXCEEDED)
            if broken.status_code not in list_again:
                raise
        revision = 0


async def _list_newest(
    connection: Connection, ids: Collection[str]
) -> tuple[list[pb.Sandbox], int]:
    """Return the existing sandboxes among `ids`, and a revision as `list_sandboxes` does.

    The sandboxes are new, so this lists the newest first and stops when it has found all of them.
    The list is needed when a watch falls behind in a busy cluster, which a full list would load
    even more.
    """
    found: list[pb.Sandbox] = []
    revision = 0
    request = pb.ListSandboxesRequest(newest_first=True)
    async for page in connection.pages(lambda stubs: stubs.sandboxes.ListSandboxes, request):
        revision = revision or page.revision
        found += (sandbox for sandbox in page.sandboxes if sandbox.id in ids)
        if len(found) == len(ids):
            break
    return found, revision


async def list_sandboxes(
    connection: Connection, request: pb.ListSandboxesRequest, timeout_s: float | None = None
) -> tuple[list[pb.Sandbox], int]:
    """Return the sandboxes of all pages, and the revision from which a watch can continue.

    `timeout_s` is the limit for each page; None means the connection's timeout.
    """
    listed = connection.pages(lambda stubs: stubs.sandboxes.ListSandboxes, request, timeout_s)
    pages = [page async for page in listed]
    # Use the first page's revision, so that the watch sees changes made during the listing.
    return [sandbox for page in pages for sandbox in page.sandboxes], pages[0].revision


async def list_and_watch(
    connection: Connection, request: pb.ListSandboxesRequest, timeout_s: float | None = None
) -> AsyncIterator[list[pb.Sandbox] | pb.Sandbox]:
    """Yield a list of sandboxes, and then each sandbox with the same labels that changes.

    If the server no longer has the changes since the last revision, yield a new list. The
    arguments are those of `list_sandboxes`.
    """
    while True:
        sandboxes, revision = await list_sandboxes(connection, request, timeout_s)
        yield sandboxes
        changes = pb.WatchSandboxesRequest(
            revision=revision,
            label_selector=request.label_selector,
            all_projects=request.all_projects,
        )
        try:
            async for sandbox in watch(connection, changes):
                yield sandbox
        except RemoteError as error:
            if error.status_code is not grpc.StatusCode.OUT_OF_RANGE:
                raise


def will_start(sandbox: pb.Sandbox) -> bool:
    """Whether a sandbox waits for an operation that has its own timeout, so ours does not apply.

    A node aborts a pull that makes no progress. Preemptions and checkpoints have time limits too.
    """
    return sandbox.reason in (PULLING_IMAGE, _PREEMPTING) or is_being_saved(sandbox)


def is_being_saved(sandbox: pb.Sandbox) -> bool:
    """Whether a node is checkpointing the processes of a sandbox now."""
    return sandbox.state == pb.SANDBOX_STATE_STOPPING and sandbox.has_saved_memory


def condition_of(sandbox: pb.Sandbox) -> Condition:
    """Return the condition that explains why a sandbox does not run."""
    moves = sandbox.spec.on_node_loss in (pb.ON_NODE_LOSS_RESCHEDULE, pb.ON_NODE_LOSS_RESTORE)
    stays_stopped = sandbox.reason == "NODE_DRAINED" and not (moves or sandbox.has_saved_memory)
    return Condition(sandbox.name, state_name(sandbox.state), sandbox.reason, stays_stopped)


def is_moving(sandbox: pb.Sandbox) -> bool:
    """Return whether a restorable sandbox is on its way to a node. Its calls only wait then."""
    is_restorable = sandbox.spec.on_node_loss == pb.ON_NODE_LOSS_RESTORE
    return is_restorable and sandbox.state != READY and condition_of(sandbox).retry == REPEAT


def starts_now(sandbox: pb.Sandbox) -> bool:
    """Whether a node starts the sandbox at this moment, without pulling any image first.

    The sandbox accepts commands, which wait on the node for the few milliseconds of the start.
    """
    if sandbox.state not in (pb.SANDBOX_STATE_SCHEDULED, pb.SANDBOX_STATE_STARTING):
        return False
    mounts = sandbox.spec.mounts
    return sandbox.reason != PULLING_IMAGE and not (mounts and any(it.image for it in mounts))


def _check_state(
    sandbox: pb.Sandbox, wanted: int, waits_for_node: bool
) -> tuple[bool, PrismError | None]:
    """Return whether the wait for a sandbox is over, and the error if the wait failed."""
    if sandbox.state == wanted:
        return True, None
    if sandbox.state in _END_STATES:
        return True, _wrong_end(sandbox)
    if sandbox.reason == NO_SUITABLE_NODE and not waits_for_node:
        return True, _unsuitable(sandbox)
    return False, None


def _unsuitable(sandbox: pb.Sandbox) -> ClientError:
    """Return the error for a sandbox that waits for a node that does not exist yet."""
    message = f"sandbox {sandbox.name}: {sandbox.message}"
    if refusals := _refusals(sandbox):
        message = f"no node can run sandbox {sandbox.name}: {refusals}"
    return ClientError(
        message,
        reason=NO_SUITABLE_NODE,
        metadata={"sandbox": sandbox.name, "state": state_name(sandbox.state)},
    )


def _wrong_end(sandbox: pb.Sandbox) -> PrismError:
    """Return the error for a sandbox that reached an end state instead of the wanted state."""
    message = f"sandbox {sandbox.name} is {_describe(sandbox)}"
    error: PrismError = ClientError(message, reason=sandbox.reason or "FAILED")
    if sandbox.state == pb.SANDBOX_STATE_LOST:
        error = SandboxGoneError(message, reason="SANDBOX_LOST")
    elif sandbox.state in (pb.SANDBOX_STATE_DELETING, pb.SANDBOX_STATE_DELETED):
        error = SandboxGoneError(message)
    error.metadata["during"] = "start"
    return condition_of(sandbox).explain(error)


async def _changes_of(
    connection: Connection, sandbox: pb.Sandbox, revision: int, deadline: Deadline
) -> AsyncIterator[pb.Sandbox]:
    """Yield a sandbox as it is known, and again after each change since a revision."""
    yield sandbox
    request = pb.WatchSandboxesRequest(sandbox=sandbox.id, revision=revision)
    async for changed in watch(connection, request, deadline):
        yield changed


def _describe(sandbox: pb.Sandbox) -> str:
    """Return the state with its explanation, such as `FAILED: the image is missing`."""
    explanation = sandbox.message or sandbox.reason
    state = state_name(sandbox.state)
    return f"{state}: {explanation}" if explanation else state


def report_refusals(
    report: Callable[[str], None] = logger.warning,
) -> Callable[[pb.Sandbox], None]:
    """Return an `on_change` that reports why a sandbox cannot be placed, once for each reason."""
    reported: set[str] = set()

    def on_change(sandbox: pb.Sandbox) -> None:
        if sandbox.wait_reason == "NODE_DRAINED" and sandbox.id not in reported:
            reported.add(sandbox.id)
            report(
                f"sandbox {sandbox.name} {sandbox.message}: `prismctl node info "
                f"{sandbox.node_name}` says if it cannot move"
            )
        # A full cluster is nothing unusual: the sandbox starts when others have ended.
        if sandbox.state != pb.SANDBOX_STATE_PENDING or sandbox.wait_reason == CLUSTER_FULL:
            return
        reason = _refusals(sandbox) or sandbox.message
        # Numbers, such as the free memory of a node, change all the time.
        if reason and (key := _NUMBER.sub("", reason)) not in reported:
            reported.add(key)
            verb = "" if sandbox.reason == _PREEMPTING else "waits for a node: "
            report(f"sandbox {sandbox.name} {verb}{reason}")

    return on_change


def _refusals(sandbox: pb.Sandbox) -> str:
    """Return why the nodes reject a PENDING sandbox, with the nodes grouped by reason."""
    nodes: dict[str, list[str]] = {}
    for refusal in sandbox.placement:
        nodes.setdefault(refusal.reason, []).append(refusal.node_name)
    return "; ".join(f"{', '.join(names)}: {reason}" for reason, names in nodes.items())


async def get_latest(connection: Connection, sandbox: pb.Sandbox) -> pb.Sandbox:
    """Return the current state of a sandbox; the given state if the server is slow to respond."""
    try:
        request = pb.GetSandboxRequest(sandbox=sandbox.id)
        return await connection.call(
            lambda stubs: stubs.sandboxes.GetSandbox, request, _EXPLAIN_TIMEOUT_S
        )
    except (RemoteError, UnreachableError):
        return sandbox


def wait_limit_s(connection: Connection, sandbox: pb.Sandbox) -> float:
    """Return how long to wait for a sandbox. A restorable one may have to change its node first."""
    is_restorable = sandbox.spec.on_node_loss == pb.ON_NODE_LOSS_RESTORE
    # Without a leader, nothing is known about the sandbox.
    is_unknown = sandbox.state == pb.SANDBOX_STATE_UNSPECIFIED
    limit_s = connection.sandbox_timeout_s if is_restorable or is_unknown else connection.timeout_s
    return limit_s + sandbox.spec.stop_grace_period.seconds


def wait_timeout(timeout_s: float, sandbox: pb.Sandbox, wanted: int) -> ClientError:
    """Return the error for a sandbox that did not reach a state in time, with the cause.

    Args:
        timeout_s: The time that has passed.
        sandbox: The sandbox as it is now.
        wanted: The state that was waited for.
    """
    explanation = _refusals(sandbox)
    if sandbox.state == pb.SANDBOX_STATE_PENDING and not explanation:
        explanation = sandbox.message or "no node takes it"
    elif sandbox.node_name:
        explanation = f"node {sandbox.node_name}"
    details = f" ({explanation})" if explanation else ""
    error = ClientError(
        f"sandbox {sandbox.name} is still {state_name(sandbox.state)} after {timeout_s:g} s"
        f"{details} and not {state_name(wanted)}",
        reason="WAIT_TIMEOUT",
        metadata={"sandbox": sandbox.name},
    )
    return condition_of(sandbox).explain(error) if wanted == READY else error


async def wait_for_start(connection: Connection, sandbox: pb.Sandbox) -> pb.Sandbox:
    """Return a sandbox when it has started, or has failed to.

    Commands and calls for files and ports do not need this: they wait on the server.
    """
    if sandbox.state not in _STARTING:
        return sandbox
    request = pb.WatchSandboxesRequest(sandbox=sandbox.id, revision=sandbox.revision)
    # If the sandbox is gone by now, the next call reports that.
    with suppress(RemoteError):
        async for seen in watch(connection, request, Deadline(connection.timeout_s)):
            if seen.state not in _STARTING:
                return seen
    # The watch also fails if the start was so long ago that the server no longer has the change.
    return await get_latest(connection, sandbox)
