"""Starts programs from sh, such as bash where the image has it.

Bash is not the default: `true` needs 3.9 ms of CPU time in it instead of 1.5 ms, and the same text
would mean different things in different images.
"""

from prism_contract.shells import CHOOSE_SHELL, RUN_PROGRAM


def bash_or_sh(*arguments: str, before: str = "") -> list[str]:
    """Return the argv of a command that executes bash if it exists, and sh otherwise.

    The choice is made in the sandbox for each command. So it needs no extra call, and finds a bash
    that was installed later.

    Args:
        arguments: The arguments for the shell, such as "-c" and a script.
        before: A script that sh runs first, such as "exec 2>&1".
    """
    return ["/bin/sh", "-c", f"{before}\n{CHOOSE_SHELL}", "sh", *arguments]


def run_after(before: str, *argv: str) -> list[str]:
    """Return the argv of a command in which sh runs the script `before`, and then executes `argv`.

    The program also gets the variables that dash drops, such as `a.b`.
    """
    return ["/bin/sh", "-c", f"{before}\n{RUN_PROGRAM}", "sh", *argv]
