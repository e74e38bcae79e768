"""The command `prismctl image warm`."""

import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from prism_cli.command import command
from prism_cli.files import errors_of
from prism_cli.settings import Format, Settings
from prism_cli.terminal import quantities
from prism_cli.terminal.errors import EXIT_FAILED, print_message
from prism_cli.terminal.output import Column, write_lines, write_list
from prism_cli.terminal.progress import progress
from prism_client.aio.models import WarmedImage
from prism_client.aio.warming import JOBS, JOBS_MAX, NO_ROOM, warm_images
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import parse_image
from prism_contract.text_files import read_stream, require_utf8

#: The exit status if nothing has failed, but images were left out for lack of space.
EXIT_NO_ROOM: Final = 3
#: Maximum size of the list of images. It is enough for about 100,000 references.
_FILE_BYTES_MAX: Final = 16 << 20


def _size(image: dict[str, Any]) -> str:
    return quantities.format_bytes(image["size_bytes"]) if image["size_bytes"] else "-"


_COLUMNS: Final = (
    Column("IMAGE", lambda image: image["reference"]),
    Column("SIZE", _size),
    Column("NODE", lambda image: image["node"] or "-"),
    Column("RESULT", lambda image: image["reason"] or "ready"),
)


@command(
    "warm",
    examples=[
        "prismctl image warm images.txt",
        "prismctl image warm images.txt --disk 200Gi --node-selector pool=evals",
        "jq -r '.[].image' tasks.json | prismctl image warm - --jobs 16",
    ],
)
def warm(
    settings: Settings,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            allow_dash=True,
            help="One image on each line, the most important first; - is standard input. Empty "
            "lines and those that begin with # are skipped.",
        ),
    ],
    disk: Annotated[
        int | None,
        typer.Option(
            metavar="SIZE",
            parser=quantities.parse_bytes,
            help="Disk space that these images may take on each node, such as 200Gi.  [default: "
            "80 % of the node's --store-disk]",
        ),
    ] = None,
    jobs: Annotated[
        int, typer.Option("--jobs", "-j", min=1, max=JOBS_MAX, help="Number of concurrent pulls.")
    ] = JOBS,
    node_selector: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY=VALUE", help="Use only nodes with this label; repeatable."),
    ] = None,
) -> None:
    """Prepare the images of a whole suite, so that their sandboxes start within a second.

    Each image is pulled on one node. Other nodes then fetch from that node only the data that their
    sandboxes read. Layers that images share count once on each node. If you run the command again,
    it downloads only what is missing or has changed.

    The exit status is 0 if all images are ready, 1 if a pull has failed, 2 if the list is invalid,
    and 3 if the only problem is that some images did not fit.
    """
    if disk == 0:
        raise typer.BadParameter("must be more than 0", param_hint="'--disk'")
    references = _read_references(file)
    selector = quantities.parse_pairs(node_selector, "--node-selector", "pool=evals")
    with (
        Client(settings.client_config()) as client,
        progress("pulling images", len(references)) as advance,
    ):
        results = run(
            warm_images(
                client.connection,
                references,
                disk_bytes=disk or 0,
                jobs=jobs,
                node_selector=selector,
                on_result=lambda _: advance(1),
            )
        )
    if settings.format is Format.NAME:
        write_lines(each.reference for each in results if not each.reason)
    else:
        write_list(settings.format, [asdict(each) for each in results], _COLUMNS, str)
    sys.stdout.flush()
    raise typer.Exit(_summarize(results))


def _read_references(file: Path) -> list[str]:
    """Return the references of a list, each once."""
    with (
        errors_of(file, "FILE"),
        sys.stdin.buffer if str(file) == "-" else file.open("rb") as given,
    ):
        text = read_stream(given, str(file), bytes_max=_FILE_BYTES_MAX, keeps_bytes=True)
    references: dict[str, None] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if (reference := line.strip()) and not reference.startswith("#"):
            require_utf8(reference, str(file), number)
            try:
                parse_image(reference)
            except InvalidArgumentError as error:
                raise InvalidArgumentError(f"{file}, line {number}: {error.message}") from None
            references[reference] = None
    if not references:
        raise InvalidArgumentError(f"{file}: the list has no images: write one on each line")
    return list(references)


def _summarize(results: list[WarmedImage]) -> int:
    """Print a summary of the results, and return the exit status."""
    ready = [each for each in results if not each.reason]
    failed = [each for each in results if each.reason not in ("", NO_ROOM)]
    left_out = len(results) - len(ready) - len(failed)
    for each in (*(it for it in ready if it.message), *failed):
        print_message(f"{each.reference}: {each.message.removeprefix(f'image {each.reference}: ')}")
    nodes = len({each.node for each in ready})
    parts = [f"{len(ready)} of {len(results)} images are ready"]
    if ready:
        parts[0] += f" on {nodes} node{'s' if nodes > 1 else ''}"
    if failed:
        parts.append(f"{len(failed)} failed")
    if left_out:
        parts.append(
            f"{left_out} did not fit: raise --disk or the nodes' --store-disk, or add nodes; "
            "otherwise their sandboxes pull them"
        )
    print_message("; ".join(parts))
    return EXIT_FAILED if failed else EXIT_NO_ROOM if left_out else 0
