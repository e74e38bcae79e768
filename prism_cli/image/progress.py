"""Shows the progress of a pull: a bar for each node on a terminal, otherwise lines."""

import sys
import time
from collections.abc import Iterable, Iterator
from typing import Final

from prism.image.v1 import image_pb2 as pb

from prism_cli.terminal.errors import printable
from prism_cli.terminal.output import can_redraw, console
from prism_cli.terminal.quantities import format_bytes

#: Time between two lines of one node, if standard error is not a terminal.
_LINE_INTERVAL_S: Final = 5.0


def show_pull(
    image: str, responses: Iterable[pb.PullImageResponse]
) -> Iterator[pb.PullImageResponse]:
    """Yield the responses of a pull, and show its progress on standard error."""
    if can_redraw(sys.stderr):
        return _show_bars(image, responses)
    return _write_lines(image, responses)


def _show_bars(
    image: str, responses: Iterable[pb.PullImageResponse]
) -> Iterator[pb.PullImageResponse]:
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        Progress,
        SpinnerColumn,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    with Progress(
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        DownloadColumn(),
        TransferSpeedColumn(),
        TimeRemainingColumn(),
        console=console(stderr=True),
        transient=True,
    ) as bars:
        # A placeholder bar is shown until a node responds. Then each node has its own bar.
        waiting = bars.add_task(printable(f"pulling {image}"), total=None)
        tasks = {}
        for response in responses:
            node = response.node_name
            if waiting in bars.task_ids:
                bars.remove_task(waiting)
            if node not in tasks:
                tasks[node] = bars.add_task(printable(f"{node}: pulling"), total=None)
            if _is_last(response):
                bars.remove_task(tasks.pop(node))
            else:
                is_unpacking = response.done_bytes == response.total_bytes > 0
                activity = "unpacking" if is_unpacking else "pulling"
                bars.update(
                    tasks[node],
                    description=printable(f"{node}: {activity}"),
                    completed=response.done_bytes,
                    total=response.total_bytes or None,
                )
            yield response


def _write_lines(
    image: str, responses: Iterable[pb.PullImageResponse]
) -> Iterator[pb.PullImageResponse]:
    begin_s = time.monotonic()
    #: When the last line of each node was written.
    written_s: dict[str, float] = {}
    for response in responses:
        node = response.node_name
        now_s = time.monotonic()
        if not _is_last(response) and now_s - written_s.get(node, begin_s) >= _LINE_INTERVAL_S:
            written_s[node] = now_s
            of = f" of {format_bytes(response.total_bytes)}" if response.total_bytes else ""
            done = format_bytes(response.done_bytes)
            sys.stderr.write(f"{printable(f'{node}: pulling {image}')}: {done}{of}\n")
            sys.stderr.flush()
        yield response


def _is_last(response: pb.PullImageResponse) -> bool:
    return response.HasField("image") or response.HasField("failure")
