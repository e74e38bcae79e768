"""The arguments and options that the commands of `prismctl sandbox` share."""

from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from prism_cli.completion import (
    complete_sandbox,
    complete_snapshot,
)

#: A larger count is probably a typo. The largest cluster that was measured had fewer sandboxes.
COUNT_MAX: Final = 100_000


Name = Annotated[
    str,
    typer.Argument(
        metavar="NAME",
        help="Name or id of the sandbox.",
        autocompletion=complete_sandbox,
    ),
]
Names = Annotated[
    list[str],
    typer.Argument(
        metavar="NAME...",
        help="Names or ids of sandboxes.",
        autocompletion=complete_sandbox,
    ),
]
NewName = Annotated[
    str | None,
    typer.Argument(metavar="NAME", help="Name of the sandbox.  [default: a generated name]"),
]
NewNameOption = Annotated[
    str | None,
    typer.Option("--name", metavar="NAME", help="Name of the sandbox; same as the argument NAME."),
]
Count = Annotated[
    int | None,
    typer.Option(
        "--count",
        metavar="N",
        min=1,
        max=COUNT_MAX,
        help="Create N sandboxes with these options, named NAME-1 to NAME-N.",
    ),
]
AllOrNothing = Annotated[
    bool,
    typer.Option(
        "--all-or-nothing",
        help="With --count: start the sandboxes only when the cluster has capacity for all at "
        "once.",
    ),
]
Spread = Annotated[
    Literal["node"] | None,
    typer.Option("--spread", help="With --count: place each sandbox on a different node."),
]
SpecFile = Annotated[
    str | None,
    typer.Option(
        "--file",
        "-f",
        metavar="FILE",
        help="Create the sandboxes that a YAML or JSON file describes; - is standard input. The "
        "keys are the names of the options, such as memory or idle_timeout, and labels for "
        "--label.",
    ),
]
ComposeFile = Annotated[
    Path | None,
    typer.Option(
        "--compose",
        metavar="FILE",
        help="Create the services of a compose file, which reach each other by name. NAME is then "
        "the name of the project.",
    ),
]
Profile = Annotated[
    list[str] | None,
    typer.Option(
        "--profile", help="With --compose: also create services with this profile; repeatable."
    ),
]
Snapshot = Annotated[
    str | None,
    typer.Option(
        "--snapshot",
        metavar="SNAPSHOT",
        help="Start from a snapshot: with its disk and image, and the limits, environment, labels "
        "and network access of its sandbox, unless other options say otherwise.",
        autocompletion=complete_snapshot,
    ),
]
Env = Annotated[
    list[str] | None,
    typer.Option(
        "--env", "-e", metavar="KEY=VALUE", help="Set an environment variable; repeatable."
    ),
]
Selector = Annotated[
    list[str] | None,
    typer.Option(
        "--label",
        "-l",
        metavar="KEY=VALUE[,…]",
        help="Only sandboxes with all of these labels; repeatable.",
    ),
]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the change is complete.")]
AllRegions = Annotated[
    bool,
    typer.Option(
        "--all-regions", help="Include the sandboxes of all regions, with names such as west/web."
    ),
]
Stale = Annotated[
    bool,
    typer.Option(
        "--stale",
        help="Show the data of the control node that answers. It may be outdated, but this works "
        "without a leader.",
    ),
]
