"""The options --watch and --every, for commands that show the state of the cluster repeatedly."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Annotated, Final, TypeVar

import typer

from prism_cli.option_kinds import time_option
from prism_cli.settings import Settings
from prism_cli.terminal.errors import print_message
from prism_client.sync.client import Client
from prism_contract.errors import PrismError, UnauthenticatedError

_Item = TypeVar("_Item")

#: Time between two rounds of --watch without --every.
_EVERY_S_DEFAULT: Final = 2.0
#: Timeout of a call without --request-timeout. While a call waits, the old state stays on screen.
_TIMEOUT_S_DEFAULT: Final = 10.0

Watch = Annotated[bool, typer.Option("--watch", "-w", help="Repeat until Ctrl-C.")]
Every = Annotated[
    float | None,
    time_option("--every", f"Interval of --watch.  [default: {_EVERY_S_DEFAULT:.0f}s]"),
]


def repeat(
    settings: Settings, read: Callable[[Client], Sequence[_Item]], every_s: float | None
) -> Iterator[Sequence[_Item]]:
    """Yield the result of `read` again and again. Raises like `despite_outages`."""
    config = settings.client_config()
    if settings.request_timeout is None:
        config = replace(config, timeout_s=_TIMEOUT_S_DEFAULT)

    def rounds() -> Iterator[Sequence[_Item]]:
        while True:
            yield read(client)
            time.sleep(every_s or _EVERY_S_DEFAULT)

    with Client(config) as client:
        yield from despite_outages(rounds, every_s)


def despite_outages(
    begin: Callable[[], Iterable[Sequence[_Item]]], every_s: float | None
) -> Iterator[Sequence[_Item]]:
    """Yield the endless rounds of `begin`, and call it again after an error.

    People watch a cluster while it has problems. So a round that fails has no items, and its error
    goes to standard error.

    Raises:
        PrismError: The first round has failed, or the token is no longer valid.
    """
    has_answered = False
    failure: str | None = None
    while True:
        try:
            for items in begin():
                if failure is not None:
                    print_message(f"{time.strftime('%X')} the cluster answers again")
                has_answered = True
                failure = None
                yield items
        except PrismError as error:
            if not has_answered or error.reason == UnauthenticatedError.reason:
                raise
            if error.reason != failure:
                print_message(f"{time.strftime('%X')} {error.message} (still watching)")
            failure = error.reason
            yield ()
        time.sleep(every_s or _EVERY_S_DEFAULT)
