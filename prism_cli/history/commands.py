"""The commands of `prismctl history`."""

import sys
from collections.abc import Iterator
from contextlib import aclosing
from typing import Annotated, Final

import typer
from prism.history.v1 import history_pb2 as pb
from prism.image.v1.image_pb2 import NodeFailure
from prism.snapshot.v1 import files_pb2

from prism_cli.calls import call, remove_each
from prism_cli.command import command
from prism_cli.history import views
from prism_cli.option_kinds import time_option
from prism_cli.sandbox import options
from prism_cli.sandbox.protection import describe_lag, list_warnings
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import CliError, fail_if_any, print_message
from prism_cli.terminal.output import (
    message_to_dict,
    spinner,
    write_change,
    write_details,
    write_fields,
    write_list,
    write_record,
)
from prism_cli.terminal.quantities import format_bytes, parse_selector
from prism_client.aio.connection import Connection
from prism_client.aio.histories import list_steps
from prism_client.aio.snapshot_files import read_changes
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate, run
from prism_contract.errors import PrismError
from prism_contract.image_names import step_name
from prism_contract.limits import KIB

#: Limit for a patch in a terminal. A sandbox can produce a patch of any size.
_PATCH_BYTES_MAX: Final = 256 * KIB
_PAGE_SIZE: Final = 1000
#: The timeout is long, because the first replication of a history also copies the whole image.
_SYNC_TIMEOUT_S: Final = 600.0


@command(
    "steps",
    examples=[
        "prismctl history rollout-7",
        "prismctl history rollout-7 --search src/parser.py",
        "prismctl history rollout-7 12",
        "prismctl create --snapshot $(prismctl history rollout-7 11 -o name)",
        "prismctl history steps ls",
    ],
)
def steps(
    settings: Settings,
    name: options.Name,
    number: Annotated[
        int | None,
        typer.Argument(
            metavar="[STEP]", min=0, max=2**62, help="Show this step with its output and its diff."
        ),
    ] = None,
    search: Annotated[
        str,
        typer.Option(
            "--search",
            metavar="TEXT",
            help="Only steps with this text in the command, the output or a changed path.",
        ),
    ] = "",
) -> None:
    """List the steps of a sandbox, also of a deleted one, or show one step.

    The sandbox needs the option --history. You can leave out the word `steps`, unless the sandbox
    has the same name as another command. The name of a step (-o name) is also the name of the
    snapshot that has the files after this step.
    """
    if search and number is not None:
        raise typer.BadParameter("cannot be combined with STEP", param_hint="'--search'")
    with Client(settings.client_config()) as client:
        history = _get(client, name)
        if number is not None:
            _show_step(settings.format, client, history, number)
            return
        is_table = settings.format is Format.TABLE
        request = pb.ListStepsRequest(page_size=_PAGE_SIZE, search=search, brief=is_table)
        listed_steps = [*_read_steps(client, history, request)]
    write_list(
        settings.format,
        [*views.with_lost(listed_steps)] if is_table and not search else listed_steps,
        views.STEP_COLUMNS,
        lambda step: step_name(history.sandbox_id, step.number),
        empty="no step has this text" if search else "",
    )
    if is_table:
        sys.stdout.flush()
        for line in views.legend(listed_steps):
            print_message(line)
        # `_read_steps` has already printed the history's warning.
        if history.protection_lag.reason not in ("", history.warning):
            print_message(f"protection {describe_lag(history.protection_lag)}")


def _get(client: Client, name: str) -> pb.History:
    request = pb.GetHistoryRequest(sandbox=name)
    return client.call(lambda stubs: stubs.histories.GetHistory, request)


def _read_steps(
    client: Client, history: pb.History, request: pb.ListStepsRequest
) -> Iterator[pb.Step]:
    # Use the id, because another sandbox can take the name between two pages.
    request.sandbox = history.sandbox_id
    for page in iterate(list_steps(client.connection, request)):
        if page.warning and not page.next_page_token:
            print_message(
                f"the last steps of {history.sandbox_name} may be missing: {page.warning}"
            )
        yield from page.steps


def _show_step(output: Format, client: Client, history: pb.History, number: int) -> None:
    request = pb.ListStepsRequest(first_step=number, page_size=1)
    step = next(_read_steps(client, history, request), None)
    if step is None or step.number != number:
        why = "it is lost" if number <= history.last_step else f"the last is {history.last_step}"
        raise CliError(f"sandbox {history.sandbox_name} has no step {number}: {why}")
    if output is not Format.TABLE:
        write_change(output, step, step_name(history.sandbox_id, number))
        return
    write_fields(views.step_facts(step))
    if step.output:
        is_truncated = step.output_bytes > len(step.output)
        title = (
            f"Output (the end of {format_bytes(step.output_bytes)})" if is_truncated else "Output"
        )
        sys.stdout.write(views.block(title, step.output))
    sys.stdout.flush()  # the node may need time for the diff, or fail
    if step.changed_count and step.previous_snapshot:
        with spinner("comparing the files"):
            patch = run(_read_patch(client.connection, step))
        if patch:
            sys.stdout.write(views.block("Diff", patch[:_PATCH_BYTES_MAX]))
        if len(patch) > _PATCH_BYTES_MAX:
            sys.stdout.flush()
            print_message(
                f"the diff is longer; for all of it: prismctl snapshot diff {step.snapshot} "
                f"--since {step.previous_snapshot} --patch"
            )


async def _read_patch(connection: Connection, step: pb.Step) -> bytes:
    """Return the patch of a step, or its beginning if it is over the limit."""
    request = files_pb2.ReadChangesRequest(
        snapshot=step.snapshot,
        since=step.previous_snapshot,
        path="/",
        format=files_pb2.CHANGES_FORMAT_PATCH_WITHOUT_BINARIES,
    )
    patch = b""
    async with aclosing(read_changes(connection, request)) as responses:
        async for response in responses:
            if len(patch := patch + response.data) > _PATCH_BYTES_MAX:
                break
    return patch


def _list(client: Client, label: list[str] | None) -> list[pb.History]:
    request = pb.ListHistoriesRequest(page_size=_PAGE_SIZE, label_selector=parse_selector(label))
    pages = client.pages(lambda stubs: stubs.histories.ListHistories, request)
    return [history for page in pages for history in page.histories]


@command("ls", examples=["prismctl history ls", "prismctl history ls --label run=7"])
def ls(settings: Settings, label: options.Selector = None) -> None:
    """List the histories, newest first. Entries of running sandboxes can be 30 seconds behind."""
    with Client(settings.client_config()) as client:
        histories = _list(client, label)
    hint = "has these labels" if label else "exists; to record one: prismctl create --history 7d"
    write_list(
        settings.format,
        histories,
        views.HISTORY_COLUMNS,
        lambda history: history.sandbox_id,
        empty=f"no history {hint}",
    )
    if settings.format is Format.TABLE:
        sys.stdout.flush()
        for line in list_warnings(histories):
            print_message(line)


@command("info", examples=["prismctl history info rollout-7"])
def info(settings: Settings, name: options.Name) -> None:
    """Show the size of a history, whether it is replicated, and when it expires."""
    request = pb.GetHistoryRequest(sandbox=name)
    history = call(settings, lambda stubs: stubs.histories.GetHistory, request)
    write_details(settings.format, history, history.sandbox_id, views.history_facts(history))


@command(
    "export",
    examples=[
        "prismctl history export rollout-7 > rollout-7.jsonl",
        "prismctl history export --label run=7 > run-7.jsonl",
    ],
)
def export(
    settings: Settings,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="Names or ids of sandboxes.")
    ] = None,
    label: options.Selector = None,
) -> None:
    """Write the steps of sandboxes as JSON Lines.

    Each line is a step with its output, and with the id, the name and the labels of its sandbox.
    """
    if bool(names) == bool(label):
        raise typer.BadParameter("give either names of sandboxes, or --label")
    failures: list[tuple[str, PrismError]] = []
    with Client(settings.client_config()) as client:
        for history in [_get(client, name) for name in names] if names else _list(client, label):
            fields = message_to_dict(history)
            sandbox = {key: fields[key] for key in ("sandbox_id", "sandbox_name", "labels")}
            try:
                for step in _read_steps(client, history, pb.ListStepsRequest(page_size=_PAGE_SIZE)):
                    write_record(Format.JSON, sandbox | message_to_dict(step), "")
            # Continue, because the other histories may be on reachable nodes.
            except PrismError as error:
                failures.append((history.sandbox_name, error))
    fail_if_any(settings, failures)


@command("sync", examples=["prismctl history sync rollout-7"])
def sync(
    settings: Settings,
    name: options.Name,
    timeout: Annotated[
        float | None, time_option("--timeout", "How long to wait.  [default: 10m]")
    ] = None,
) -> None:
    """Wait until all steps so far survive the loss of the sandbox's node.

    Another node or the object store then has the steps. The command prints the number of the last
    step.
    """
    request = pb.SyncHistoryRequest(sandbox=name)
    with Client(settings.client_config()) as client, spinner("waiting for a second replica"):
        history = client.call(
            lambda stubs: stubs.histories.SyncHistory, request, timeout or _SYNC_TIMEOUT_S
        )
    write_change(settings.format, history, str(history.last_step))


@command(
    "rm",
    examples=[
        "prismctl history rm rollout-7",
        "prismctl history ls --label run=7 -o name | xargs prismctl history rm",
    ],
)
def rm(settings: Settings, names: options.Names) -> None:
    """Remove the histories of deleted sandboxes. Sandboxes that started from their steps stay."""

    def remove(client: Client, name: str) -> tuple[bool, list[NodeFailure]]:
        client.call(
            lambda stubs: stubs.histories.DeleteHistory, pb.DeleteHistoryRequest(sandbox=name)
        )
        return True, []

    remove_each(settings, names, remove)
