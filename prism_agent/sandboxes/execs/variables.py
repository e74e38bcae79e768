"""Passes variables such as `a.b` through the sh that Prism puts in front of a program.

Dash drops them, and bash passes them on to programs. Only the agent knows those of the image and
the sandbox, so clients cannot do this.
"""

from collections.abc import Mapping

from prism_contract.names import is_shell_name
from prism_contract.shells import CHOOSE_SHELL, RUN_PROGRAM


def unusual_variables(env: Mapping[str, str]) -> list[str]:
    """Return the variables that dash drops, as NAME=VALUE."""
    return [f"{name}={value}" for name, value in env.items() if not is_shell_name(name)]


def keep_variables(argv: list[str], env: Mapping[str, str]) -> list[str]:
    """Return a command that gives the program all of `env`, if `argv` has a script of a client."""
    match argv:
        case ["/bin/sh", "-c", script, name, *arguments] if script.endswith(CHOOSE_SHELL):
            ending = CHOOSE_SHELL
            command = ["bash", *arguments]
        case ["/bin/sh", "-c", script, name, _, *_] if script.endswith(RUN_PROGRAM):
            ending = RUN_PROGRAM
            command = arguments = argv[4:]
        case _:
            return argv
    unusual = unusual_variables(env)
    if not unusual or "=" in command[0]:  # `env` would take that program for a variable
        return argv
    script = (
        f"{script.removesuffix(ending)}"
        f'command -v "${{{len(unusual) + 1}}}" >/dev/null && [ -x /usr/bin/env ] && '
        'exec /usr/bin/env -- "$@"\n'
        f"shift {len(unusual) + len(command) - len(arguments)}\n{ending}"
    )
    return ["/bin/sh", "-c", script, name, *unusual, *command]
