"""Passes variables with names such as `a.b` through the sh that Prism puts in front of bash.

Dash drops them, and bash passes them on to programs. Only the agent knows those of the image and
the sandbox, so clients cannot do this.
"""

from collections.abc import Mapping

from prism_contract.names import is_shell_name
from prism_contract.shells import CHOOSE_SHELL


def unusual_variables(env: Mapping[str, str]) -> list[str]:
    """Return the variables that dash drops, as NAME=VALUE."""
    return [f"{name}={value}" for name, value in env.items() if not is_shell_name(name)]


def keep_variables(argv: list[str], env: Mapping[str, str]) -> list[str]:
    """Return a command that gives bash all of `env`, if `argv` is a client's choice of a shell."""
    match argv:
        case ["/bin/sh", "-c", script, name, *arguments] if script.endswith(CHOOSE_SHELL):
            if unusual := unusual_variables(env):
                script = (
                    f"{script.removesuffix(CHOOSE_SHELL)}"
                    'command -v bash >/dev/null && [ -x /usr/bin/env ] && exec /usr/bin/env -- "$@"'
                    f"\nshift {len(unusual) + 1}\n{CHOOSE_SHELL}"
                )
                return ["/bin/sh", "-c", script, name, *unusual, "bash", *arguments]
    return argv
