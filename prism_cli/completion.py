"""Completes the names of sandboxes and other objects, when a user presses Tab."""

import re
from collections.abc import Callable, Iterable
from typing import Final

import click

from prism_cli.settings import Settings
from prism_client.sync.client import Client
from prism_contract.errors import PrismError

#: The timeout is short, because the user is waiting after pressing Tab.
_TIMEOUT_S: Final = 1.0
#: Only such names are offered, because untrusted code chooses the names of its files. Bash inserts
#: a completion without quotes, and the script for Zsh evaluates it.
_SHELL_SAFE: Final = re.compile(r"[\w@%+=:,./#-]+")
#: One Tab descends at most this many directories, since each costs a call.
_DEPTH_MAX: Final = 8


def _complete(
    context: click.Context, incomplete: str, read_names: Callable[[Client], Iterable[str]]
) -> list[str]:
    """Return the names that begin with `incomplete`; none after an error."""
    root_options = context.find_root().params
    api, project, region, timeout = (
        context.params.get(f"global_{name}") or root_options.get(f"global_{name}")
        for name in ("api", "project", "region", "request_timeout")
    )
    settings = Settings(
        api=api, project=project, region=region, request_timeout=timeout or _TIMEOUT_S
    )
    try:
        with Client(settings.client_config()) as client:
            names = read_names(client)
    except PrismError:
        return []
    return [name for name in names if name.startswith(incomplete) and _SHELL_SAFE.fullmatch(name)]


def _completer(kind: str) -> Callable[[click.Context, str], list[str]]:
    """Return a completion function that offers the names of one kind of object."""

    def complete(context: click.Context, incomplete: str) -> list[str]:
        # Imported here, because each command imports this module, but only Tab needs the names.
        from prism_client.aio.operations.names import first_names

        return _complete(context, incomplete, lambda client: client.run(first_names, kind))

    return complete


complete_sandbox: Final = _completer("sandbox")
complete_node: Final = _completer("node")
complete_image: Final = _completer("image")
complete_snapshot: Final = _completer("snapshot")
complete_project: Final = _completer("project")
complete_volume: Final = _completer("volume")
complete_secret: Final = _completer("secret")
complete_registry: Final = _completer("registry")
complete_token: Final = _completer("token")


def complete_exec(context: click.Context, incomplete: str) -> list[str]:
    """Return matching ids of the commands of the sandbox that the command line names."""
    from prism_client.aio.operations.names import exec_ids

    # click leaves the arguments unread if an option lacks its value, as in `logs web --exec`.
    sandbox = context.params.get("name") or next(iter(context.args), "")
    if not sandbox:
        return []
    return _complete(context, incomplete, lambda client: client.run(exec_ids, sandbox))


def complete_location(context: click.Context, incomplete: str) -> list[str]:
    """Return completions for NAME:PATH. If there are none, the shell offers local files."""
    matches: list[str] = []
    for _ in range(_DEPTH_MAX):
        deeper = _list_locations(context, incomplete)
        # The shell would add a space after a single match, although the path can continue.
        if len(deeper) != 1 or not deeper[0].endswith("/" if ":" in incomplete else ":"):
            return deeper or matches
        matches = deeper
        incomplete = deeper[0]
    return matches


def _list_locations(context: click.Context, incomplete: str) -> list[str]:
    from prism_client.aio.operations.names import file_names

    name, colon, path = incomplete.partition(":")
    directory = path[: path.rfind("/") + 1]

    def locations(client: Client) -> list[str]:
        names = client.run(file_names, name, directory or ".")
        return [f"{name}:{directory}{each}" for each in names]

    if colon:
        return _complete(context, incomplete, locations)
    return [f"{each}:" for each in complete_sandbox(context, name)]
