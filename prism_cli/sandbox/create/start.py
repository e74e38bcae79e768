"""Creates one or many sandboxes, waits until they are READY, and writes the results."""

import asyncio
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import typer
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_cli.project.views import describe_quota
from prism_cli.sandbox.results import (
    send_all,
    show_progress,
    write_results_at_end,
)
from prism_cli.settings import Settings
from prism_cli.terminal.errors import (
    EXIT_FAILED,
    SignalExitError,
    exit_status,
    print_failures,
    print_message,
)
from prism_cli.terminal.output import can_redraw, spinner, write_each
from prism_cli.terminal.progress import Advance, progress
from prism_client.aio.connection import Connection
from prism_client.aio.operations.batches import Batch, create_sandboxes, delete_all
from prism_client.aio.operations.images import apply_snapshot, get_snapshot
from prism_client.aio.operations.projects import get_project
from prism_client.aio.operations.sandboxes import create
from prism_client.aio.watching import (
    NO_SUITABLE_NODE,
    READY,
    report_refusals,
    wait_for_all,
    wait_until,
)
from prism_client.errors import ClientError, UnreachableError
from prism_client.failures import may_have_had_effect
from prism_client.options.table import OPTIONS
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.errors import PrismError
from prism_contract.repeats import with_request_id
from prism_contract.rpc.status import RemoteError

#: Interval between two updates of the displayed quota usage.
_QUOTA_INTERVAL_S: Final = 1.0
_WAIT_FOR_NODE: Final = "to wait for a node that joins the cluster: prismctl create --wait-for-node"


def create_one(settings: Settings, request: pb.CreateSandboxRequest, wait: bool) -> pb.Sandbox:
    """Create one sandbox; with `wait`, return when it is READY.

    If the call is interrupted or fails, the sandbox stays, and a message says how to find it. The
    exception is a sandbox that no node can ever run, which is removed.
    """
    name = ""
    request = with_request_id(request)  # the user needs the id after a failure
    try:
        with Client(settings.client_config()) as client, spinner("creating a sandbox") as show:
            if request.wait_for_quota:
                sandbox = client.run(_create_within_quota, request, show)
            else:
                sandbox = client.run(create, request)
            name = client.connection.name_of(sandbox)
            if wait:
                sandbox = _wait_until_ready(client, sandbox, request.wait_for_node, show)
            sandbox.name = name
    except (KeyboardInterrupt, SignalExitError, RemoteError, UnreachableError) as error:
        if name:
            print_message(f"sandbox {name} exists: prismctl sandbox info {name}")
        elif not isinstance(error, PrismError) or may_have_had_effect(error):
            print_message(
                "the sandbox may have been created; to get it, repeat the command with "
                f"--request-id {request.request_id}, which does not create a second one"
            )
        raise
    return sandbox


def _wait_until_ready(
    client: Client, sandbox: pb.Sandbox, waits_for_node: bool, show: Callable[[str], None]
) -> pb.Sandbox:
    """Return a new sandbox when it is READY. Remove it if no node can ever run it."""
    waiting = wait_until(
        client.connection,
        sandbox,
        READY,
        on_change=show_progress(show),
        waits_for_node=waits_for_node,
    )
    try:
        return run(waiting)
    except ClientError as error:
        if error.reason == NO_SUITABLE_NODE:
            error.message += f"; {_WAIT_FOR_NODE}"
            _remove(client, [sandbox])
        raise


def _remove(client: Client, sandboxes: Sequence[pb.Sandbox]) -> None:
    """Remove new sandboxes that no node can run, so that their names are free again."""
    for error in client.run(delete_all, [each.id for each in sandboxes]):
        print_message(f"a sandbox that no node can run still exists: {error.message}")


async def _create_within_quota(
    connection: Connection, request: pb.CreateSandboxRequest, show: Callable[[str], None]
) -> pb.Sandbox:
    """Create a sandbox that may have to wait for quota, and show the quota usage meanwhile."""
    outcome: pb.Sandbox | PrismError
    async with asyncio.TaskGroup() as group:
        quota_display = group.create_task(_show_quota(connection, show))
        try:
            outcome = await create(connection, request)
        except PrismError as error:
            outcome = error
        quota_display.cancel()
    if isinstance(outcome, PrismError):
        raise outcome
    return outcome


async def _show_quota(connection: Connection, show: Callable[[str], None]) -> None:
    """Show the project's quota usage every second, or only once if there is no spinner."""
    while True:
        await asyncio.sleep(_QUOTA_INTERVAL_S)
        with suppress(PrismError):
            project = await get_project(connection)
            text = f"waiting for the quota of project {project.name}: {describe_quota(project)}"
            if not can_redraw(sys.stderr):
                print_message(text)
                return
            show(text)


def apply_snapshot_option(settings: Settings, request: pb.CreateSandboxRequest, name: str) -> None:
    """Apply the option --snapshot to the request that the other options have made."""
    if not name:  # such as an unset variable of a script
        raise typer.BadParameter("is empty", param_hint="'--snapshot'")
    if request.spec.image:
        raise typer.BadParameter("cannot be combined with --image", param_hint="'--snapshot'")
    start_from_snapshots(settings, [(request, name)])


def start_from_snapshots(
    settings: Settings, requests: Iterable[tuple[pb.CreateSandboxRequest, str]]
) -> None:
    """Make requests start from snapshots. Settings in a request override those of the snapshot.

    Each request comes with the name of its snapshot, which is empty for none.
    """
    snapshots: dict[str, snapshot_pb2.Snapshot] = {}
    with Client(settings.client_config()) as client:
        for request, name in requests:
            if name and name not in snapshots:
                snapshots[name] = client.run(get_snapshot, name)
            if name:
                apply_snapshot(snapshots[name], request)


def numbered_requests(
    request: pb.CreateSandboxRequest, count: int
) -> list[pb.CreateSandboxRequest]:
    """Return copies of a request with numbered names and request ids, from 1 to `count`.

    So a command that is repeated with the same --request-id gets the same sandboxes.
    """
    requests = []
    for number in range(1, count + 1):
        numbered = pb.CreateSandboxRequest.FromString(request.SerializeToString())
        numbered.name = f"{request.name}-{number}" if request.name else ""
        numbered.request_id = f"{request.request_id}-{number}" if request.request_id else ""
        requests.append(numbered)
    return requests


def reject_options_with_file(given: Mapping[str, Any], with_option: str = "-f") -> None:
    """Check that --file is not combined with an option that the file sets for each sandbox.

    `with_option` is the option that names the file.

    Raises:
        BadParameter: Such an option was given.
    """
    for name, value in given.items():
        if value and (name, value) != ("image", "host"):
            flag = OPTIONS[name].flag if name in OPTIONS else "--" + name.replace("_", "-")
            raise typer.BadParameter(
                f"cannot be combined with {with_option}, whose file describes the sandboxes",
                param_hint="'ARG'" if name == "args" else f"'{flag}'",
            )


def create_many(
    settings: Settings,
    requests: Sequence[pb.CreateSandboxRequest],
    wait: bool,
    *,
    all_or_nothing: bool = False,
    spread: str = "",
) -> None:
    """Create sandboxes, and write the names of the new ones and the errors of the others.

    Raises:
        Exit: Some failed.
    """
    client = Client(settings.client_config())
    batch = create_sandboxes(
        client.connection, requests, all_or_nothing=all_or_nothing, spread=spread
    )
    run_creates(settings, client, batch, wait)


def run_creates(
    settings: Settings,
    client: Client,
    batch: Batch[pb.CreateSandboxRequest],
    wait: bool,
    *,
    fails_as_a_whole: bool = False,
) -> None:
    """Send a batch that creates sandboxes, as `create_many` does, and close the client.

    With `fails_as_a_whole`, all requests fail together with the same error, which is then raised.
    """
    requests = batch.requests
    #: Sandboxes that were created and did not become READY.
    not_ready: list[tuple[str, PrismError]] = []

    def write() -> None:
        sandboxes = [batch.succeeded[position] for position in sorted(batch.succeeded)]
        write_each(settings.format, sandboxes, list(map(client.connection.name_of, sandboxes)))
        sys.stdout.flush()
        failures = [
            (requests[position].name or f"sandbox {position + 1}", batch.failed[position])
            for position in sorted(batch.failed)
        ]
        print_failures(settings, failures + not_ready)

    with client, write_results_at_end(batch, write, "created"):
        send_all(batch, "creating sandboxes")
        if fails_as_a_whole and batch.failed:
            error = batch.failed[0]
            batch.failed.clear()
            raise error
        if wait:
            waits_for_node = any(request.wait_for_node for request in requests)
            _wait_until_all_ready(client, batch.succeeded, not_ready, waits_for_node)
    failed = len(batch.failed) + len(not_ready)
    if failed:
        print_message(f"{failed} of {len(requests)} failed{_hint(not_ready)}")
        raise typer.Exit(EXIT_FAILED if not_ready else exit_status(batch.failed.values()))


def _hint(not_ready: Sequence[tuple[str, PrismError]]) -> str:
    """Return what to do about sandboxes that did not start; empty if nothing is known."""
    if any(error.reason == NO_SUITABLE_NODE for _, error in not_ready):
        return f"; {_WAIT_FOR_NODE}"
    states = {error.metadata.get("state") for _, error in not_ready}
    if "FAILED" in states:
        return "; the names of FAILED sandboxes can be reused. To remove them: prismctl rm NAME"
    return ""


def _wait_until_all_ready(
    client: Client,
    created: dict[int, pb.Sandbox],
    not_ready: list[tuple[str, PrismError]],
    waits_for_node: bool,
) -> None:
    """Wait for all sandboxes, and move those that do not become READY to `not_ready`."""
    positions = {sandbox.id: position for position, sandbox in created.items()}
    unsuitable = []

    async def wait(advance: Advance) -> None:
        waiting = wait_for_all(
            client.connection,
            list(created.values()),
            READY,
            report_refusals(print_message),
            waits_for_node,
        )
        async for sandbox, error in waiting:
            if error is None:
                created[positions[sandbox.id]] = sandbox
            else:
                not_ready.append(("", error))
                if error.reason == NO_SUITABLE_NODE:
                    unsuitable.append(sandbox)
                del created[positions[sandbox.id]]
            advance(1)

    with progress("waiting until ready", len(created)) as advance:
        run(wait(advance))
    _remove(client, unsuitable)
