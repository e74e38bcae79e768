"""Checks for features of `prismctl` that are not available on macOS or Windows."""

import sys

from prism_cli.terminal.errors import CliError


def require_linux(what: str, advice: str) -> None:
    """Raise a CliError that says `what` needs Linux, unless this is Linux."""
    if sys.platform != "linux":
        raise CliError(f"{what} needs Linux; {advice}")


def require_unix(what: str, advice: str = "run it in WSL") -> None:
    """Raise a CliError that says `what` needs Linux or macOS, if this is Windows."""
    if sys.platform == "win32":
        raise CliError(f"{what} needs Linux or macOS; {advice}")
