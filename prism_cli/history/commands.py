"""The commands of `prismctl history`."""

import sys
from collections.abc import Iterator
from contextlib import aclosing
from typing import Annotated, Final

import typer
from prism.history.v1 import history_pb2 as pb
from prism.snapshot.v1 import files_pb2

from prism_cli.calls import remove_each, run_once
from prism_cli.command import command
from prism_cli.history import views
from prism_cli.history.search import Changed, Filter, Limit, OrderBy, Search
from prism_cli.sandbox import options
from prism_cli.sandbox.protection import describe_lag, list_warnings
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import CliError, print_message
from prism_cli.terminal.output import (
    spinner,
    write_change,
    write_details,
    write_fields,
    write_list,
    write_pages,
)
from prism_cli.terminal.quantities import format_bytes, parse_pairs
from prism_client.aio.connection import Connection
from prism_client.aio.histories import Omissions
from prism_client.aio.operations.histories import (
    annotate_history,
    delete_history,
    get_history,
    list_steps,
)
from prism_client.aio.operations.snapshot_files import read_changes
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate
from prism_contract.image_names import step_name
from prism_contract.limits import KIB
from prism_contract.numerals import parse_decimal

#: Limit for a patch in a terminal. A sandbox can produce a patch of any size.
_PATCH_BYTES_MAX: Final = 256 * KIB
#: Steps that one request asks for. A longer history needs several requests.
_PAGE_SIZE: Final = 1000
#: Default length of a table of histories. A run can have millions.
_TABLE_ROWS: Final = 100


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
    snapshot that has the files after this step. If steps may be missing, the command says why, and
    exits with status 1.
    """
    if search and number is not None:
        raise typer.BadParameter("cannot be combined with STEP", param_hint="'--search'")
    with Client(settings.client_config()) as client:
        history = client.run(get_history, name)
        if number is not None:
            _show_step(settings.format, client, history, number)
            return
        is_table = settings.format is Format.TABLE
        request = pb.ListStepsRequest(page_size=_PAGE_SIZE, search=search, brief=is_table)
        listed_steps: list[pb.Step] = []
        omissions = Omissions()
        for page in _read_pages(client, history, request):
            listed_steps += page.steps
            omissions.add(page)
    write_list(
        settings.format,
        [*views.with_lost(listed_steps)] if is_table and not search else listed_steps,
        views.STEP_COLUMNS,
        lambda step: step_name(history.sandbox_id, step.number),
        empty="no step has this text" if search and not omissions.warning else "",
    )
    if is_table:
        sys.stdout.flush()
        for line in views.legend(listed_steps):
            print_message(line)
        # The error below has the history's warning.
        if history.protection_lag.reason not in ("", history.warning):
            print_message(f"protection {describe_lag(history.protection_lag)}")
    if omissions.warning:
        raise CliError(_describe_missing(history, omissions.warning))


def _describe_missing(history: pb.History, warning: str) -> str:
    return f"steps of {history.sandbox_name} may be missing: {warning}"


def _read_pages(
    client: Client, history: pb.History, request: pb.ListStepsRequest
) -> Iterator[pb.ListStepsResponse]:
    # Use the id, because another sandbox can take the name between two pages.
    request.sandbox = history.sandbox_id
    return iterate(list_steps(client.connection, request))


def _show_step(output: Format, client: Client, history: pb.History, number: int) -> None:
    request = pb.ListStepsRequest(first_step=number, page_size=1)
    page = next(_read_pages(client, history, request))
    if page.warning:
        print_message(_describe_missing(history, page.warning))
    step = next(iter(page.steps), None)
    if step is None or step.number != number:
        why = "it is lost" if number <= history.last_step else f"the last is {history.last_step}"
        if step is not None and views.is_skipped(number, step):
            why = f"a recovery has skipped this number, and went on with step {step.number}"
        elif page.warning:
            raise CliError(f"step {number} of sandbox {history.sandbox_name} cannot be read")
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
            patch = client.run(_read_patch, step)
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
    patch = bytearray()
    async with aclosing(read_changes(connection, request, patch.clear)) as responses:
        async for response in responses:
            patch.extend(response.data)
            if len(patch) > _PATCH_BYTES_MAX:
                break
    return bytes(patch)


@command(
    "ls",
    examples=[
        "prismctl history ls --label run=7 --column model",
        "prismctl history ls --filter 'scores.reward < 1' --order-by 'cpu_s desc'",
        "prismctl history ls --label run=7 --changed '/repo/tests/*'",
    ],
)
def ls(
    settings: Settings,
    label: options.Selector = None,
    condition: Filter = "",
    changed: Changed = "",
    order_by: OrderBy = "",
    limit: Limit = None,
    column: Annotated[
        list[str] | None,
        typer.Option(
            "--column",
            metavar="KEY",
            help="Add a column with this metadata to the table; repeatable.",
        ),
    ] = None,
) -> None:
    """List and search the histories. Entries of running sandboxes can be 30 seconds behind.

    Without --limit, a table has the first 100 histories, and the other formats have all. If the
    search is incomplete, the command says why, and exits with status 1.
    """
    search = Search(label, condition, changed, order_by)
    is_table = settings.format is Format.TABLE
    with Client(settings.client_config()) as client:
        limit = limit or (_TABLE_ROWS if is_table else None)
        pages = iterate(search.pages(client.connection, limit))
        if is_table:
            _write_table([history for page in pages for history in page], search, column or [])
        else:
            write_pages(settings.format, pages, lambda history: history.sandbox_id)
    if search.warning:
        raise CliError(f"the search is incomplete: {search.warning}")


def _write_table(histories: list[pb.History], search: Search, keys: list[str]) -> None:
    hint = "matches" if search.selects else "exists; to record one: prismctl create --history 7d"
    empty = "" if search.warning else f"no history {hint}"
    added = (views.metadata_column(key.removeprefix("metadata.")) for key in keys)
    write_list(Format.TABLE, histories, (*views.HISTORY_COLUMNS, *added), str, empty)
    sys.stdout.flush()
    for line in list_warnings(histories):
        print_message(line)
    if search.total_size > len(histories):
        print_message(f"the first {len(histories):,} of {search.total_size:,}; for more: --limit")


@command("info", examples=["prismctl history info rollout-7"])
def info(settings: Settings, name: options.Name) -> None:
    """Show the scores and the size of a history, whether it is replicated, and when it expires."""
    history = run_once(settings, get_history, name)
    write_details(settings.format, history, history.sandbox_id, views.history_facts(history))


@command(
    "annotate",
    examples=[
        "prismctl history annotate rollout-7 --score reward=0.5",
        "prismctl history annotate rollout-7 --metadata task=HumanEval/0",
        "prismctl history annotate rollout-7 --remove scores.reward",
    ],
)
def annotate(
    settings: Settings,
    name: options.Name,
    score: Annotated[
        list[str] | None,
        typer.Option("--score", metavar="KEY=NUMBER", help="Set a score. Can be repeated."),
    ] = None,
    metadata: Annotated[
        list[str] | None,
        typer.Option("--metadata", metavar="KEY=TEXT", help="Set a text. Can be repeated."),
    ] = None,
    remove: Annotated[
        list[str] | None,
        typer.Option(
            "--remove", metavar="FIELD", help="Remove scores.KEY or metadata.KEY. Can be repeated."
        ),
    ] = None,
) -> None:
    """Set scores and metadata of a history, also after its sandbox was deleted."""
    if not (score or metadata or remove):
        raise typer.BadParameter("give --score, --metadata or --remove")
    texts = parse_pairs(metadata, "--metadata", "task=HumanEval/0")
    request = pb.AnnotateHistoryRequest(sandbox=name, metadata=texts, remove=remove)
    for key, text in parse_pairs(score, "--score", "reward=0.5").items():
        try:
            request.scores[key] = parse_decimal(text.removeprefix("+"), signed=True)
        except ValueError:
            problem = f"{text!r} is not a number; for a text, use --metadata"
            raise typer.BadParameter(problem, param_hint="'--score'") from None
    run_once(settings, annotate_history, request)
    write_change(settings.format, {"name": name}, name)


@command(
    "rm",
    examples=[
        "prismctl history rm rollout-7",
        "prismctl history ls --label run=7 -o name | xargs prismctl history rm",
    ],
)
def rm(settings: Settings, names: options.Names) -> None:
    """Remove the histories of deleted sandboxes. Sandboxes that started from their steps stay."""
    remove_each(settings, names, delete_history)
