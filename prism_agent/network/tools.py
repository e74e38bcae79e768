"""Runs the commands `ip` and `nft`, which configure network devices and firewall rules."""

import functools
import os
import shutil
import subprocess
from typing import Final

from prism_agent.linux import user_namespace

#: The commands normally need a few milliseconds.
_TIMEOUT_S: Final = 20.0
#: The error text of a failed command is truncated to this many characters.
_ERROR_LENGTH_MAX: Final = 300


class ToolError(OSError):
    """A command failed. The text is the first line of its error output."""

    def __init__(self, text: str) -> None:
        super().__init__(0, text[:_ERROR_LENGTH_MAX])


def missing() -> list[str]:
    """Return the Debian packages of the commands that are not installed."""
    packages = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
    return [package for program, package in packages.items() if _find(program) is None]


def _find(program: str) -> str | None:
    """Return the path of a program. PATH often lacks the sbin directories, also for root."""
    return shutil.which(program, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin:/usr/bin:/bin")


def ip(lines: str, *options: str) -> None:
    """Run `ip` commands, one per line, in the network namespace of this thread. Blocking.

    Raises:
        ToolError: A command failed. The commands before it took effect.
    """
    _run(["ip", *options, "-batch", "-"], lines)


def nft(transaction: str) -> None:
    """Apply an nftables transaction, completely or not at all. Blocking.

    Raises:
        ToolError: The kernel refused the transaction. Nothing has changed.
    """
    _run(["nft", "-f", "-"], transaction)


@functools.cache
def can_rewrite_packets() -> bool:
    """Return whether rules may change packets. Newer kernels forbid that in a user namespace."""
    rule = "add table ip t; add chain ip t c; add rule ip t c tcp dport set 1\n"
    try:
        if user_namespace.is_inside():
            _run(["unshare", "--net", _find("nft") or "nft", "-f", "-"], rule)
    except ToolError:
        return False
    return True


def _run(arguments: list[str], text: str) -> None:
    try:
        result = subprocess.run(  # noqa: S603
            [_find(arguments[0]) or arguments[0], *arguments[1:]],
            input=text,
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ToolError(f"{arguments[0]} did not finish within {_TIMEOUT_S:.0f} s") from None
    except OSError as error:
        raise ToolError(f"{arguments[0]}: {error.strerror}") from None
    if result.returncode != 0:
        lines = [line for line in result.stderr.splitlines() if line.strip()]
        raise ToolError(f"{arguments[0]}: {lines[0] if lines else 'failed without a message'}")
