"""Starts bash where the image has it, and sh otherwise (docs/adr/0223)."""

from typing import Final

_CHOOSE: Final = 'command -v bash >/dev/null && exec bash "$@"\nexec /bin/sh "$@"'


def bash_or_sh(*arguments: str, before: str = "") -> list[str]:
    """Return the argv of a command that executes bash if it exists, and sh otherwise.

    The choice is made in the sandbox for each command. So it needs no extra call, and finds a bash
    that was installed later.

    Args:
        arguments: The arguments for the shell, such as "-c" and a script.
        before: A script that sh runs first, such as "exec 2>&1".
    """
    return ["/bin/sh", "-c", f"{before}\n{_CHOOSE}", "sh", *arguments]
