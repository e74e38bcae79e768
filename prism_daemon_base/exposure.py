"""Hides a daemon's secrets from the agent and the sandboxes on the same machine.

This is no boundary against code that has taken over the agent: root can remove a mount that covers
a directory, or read the memory of `prismd`. A process with Landlock's rules for files cannot mount.
"""

import os
import re
from pathlib import Path
from typing import Final

from prism_contract.errors import InvalidArgumentError

#: The machine's directories in the image `host`. Sandboxes can read the public files there.
SYSTEM_DIRECTORIES: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32")
#: The variables that an agent may inherit: they describe the machine and the Python installation,
#: or configure tracing.
_FOR_AGENTS: Final = re.compile(
    r"PATH|HOME|USER|LOGNAME|LANG|LC_\w+|TZ|TMPDIR|TERM|NO_COLOR|XDG_\w+|LD_LIBRARY_PATH|PYTHON\w+"
    r"|SSL_CERT_(FILE|DIR)|(?i:(https?|all|no)_proxy)|GRPC_\w+|OTEL_\w+|KUBERNETES_SERVICE_HOST"
    r"|PRISM_RUNSC"
)


def check_private(path: str, flag: str) -> None:
    """Refuse a file or directory with secrets if sandboxes on this machine could read it.

    Raises:
        InvalidArgumentError: The path leads into one of `SYSTEM_DIRECTORIES`.
    """
    real = Path(os.path.realpath(path))
    for directory in SYSTEM_DIRECTORIES:
        if real.is_relative_to(os.path.realpath(directory)):
            raise InvalidArgumentError(
                f"{flag}: sandboxes with the image `host` could read {real}, like all files in "
                f"{directory}; use another place, such as one in /etc/prism or /var/lib",
                field=flag,
            )


def agent_environment(*, has_object_store: bool) -> dict[str, str]:
    """Return the variables of this control node that an agent on its machine needs.

    The other variables may contain credentials, such as the cloud credentials of node groups.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if _FOR_AGENTS.fullmatch(name) or (has_object_store and name.startswith("AWS_"))
    }
