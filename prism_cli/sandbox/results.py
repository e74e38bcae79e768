"""Writes what commands have done with one or several sandboxes."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.views import describe_progress
from prism_cli.terminal.errors import (
    SignalExitError,
    print_message,
)
from prism_cli.terminal.progress import progress
from prism_client.aio.operations.batches import Batch
from prism_client.aio.watching import report_refusals
from prism_client.sync.event_loop import run
from prism_contract.errors import PrismError


def show_progress(show: Callable[[str], None]) -> Callable[[pb.Sandbox], None]:
    """Return an `on_change` for a wait. It shows the state of the sandbox.

    If no node can take the sandbox, it prints why, because a user must do something then.

    Args:
        show: Changes the text of a spinner.
    """
    report = report_refusals(print_message)

    def on_change(sandbox: pb.Sandbox) -> None:
        show(describe_progress(sandbox))
        report(sandbox)

    return on_change


def send_all(batch: Batch[Any], title: str) -> None:
    """Send all requests of a batch, and show the progress.

    Raises:
        UnreachableError: No control node accepts a connection.
    """
    with progress(title, len(batch.requests)) as advance:
        run(batch.send(lambda: advance(1)))


@contextmanager
def write_results_at_end(
    batch: Batch[Any], write: Callable[[], None], participle: str
) -> Iterator[None]:
    """Write the results of a batch when the block ends, also if it fails or is interrupted.

    `participle` says what happens to the sandboxes, such as "removed".
    """
    try:
        yield
    except (KeyboardInterrupt, SignalExitError, PrismError):
        write()
        _print_counts(batch, participle)
        raise
    write()


def _print_counts(batch: Batch[Any], participle: str) -> None:
    succeeded = len(batch.succeeded)
    unanswered = batch.unanswered
    if succeeded or unanswered:
        more = f"; up to {unanswered} more may be: see prismctl ls" if unanswered else ""
        print_message(f"{succeeded} of {len(batch.requests)} sandboxes are {participle}{more}")
