"""What an exec gets from its sandbox: the user, the directory and the environment."""

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from prism_agent.devices.pool import environment as device_environment
from prism_agent.runtime.base import RunningSandbox
from prism_agent.runtime.users import ID_TOO_LARGE, User, find_user_of, is_root
from prism_common.errors import InvalidArgumentError, SandboxGoneError
from prism_common.names import shorten


@dataclass(frozen=True, slots=True)
class ExecContext:
    """What an exec gets from its sandbox.

    Attributes:
        user: The user to run as.
        directory: The working directory, unless the request names one.
        environment: Environment variables. Those of the request override them.
    """

    user: User
    directory: str
    environment: Mapping[str, str]


class ContextFinder:
    """Finds the contexts of the execs of one sandbox, without blocking the event loop.

    Code in the sandbox can delay this (`runtime/users.py`). So each sandbox has its own thread for
    it, which is created when an exec first has a user other than root.
    """

    def __init__(self) -> None:
        self._thread: ThreadPoolExecutor | None = None

    async def find(
        self, running: RunningSandbox | None, user: str, environment: Mapping[str, str]
    ) -> ExecContext:
        """Do the same as `find_context`."""
        if running is None or is_root(user or running.config.user):
            return find_context(running, user, environment)
        if self._thread is None:
            self._thread = ThreadPoolExecutor(1, "prism-users")
        return await asyncio.get_running_loop().run_in_executor(
            self._thread, find_context, running, user, environment
        )

    def close(self) -> None:
        """End the thread after its current work."""
        if self._thread is not None:
            self._thread.shutdown(wait=False)
            self._thread = None


def find_context(
    running: RunningSandbox | None, user: str, environment: Mapping[str, str]
) -> ExecContext:
    """Return the context of a new exec. Blocks, unless the user is root.

    Args:
        running: The running sandbox, with the settings of its image.
        user: The user that the request names; empty: that of the image.
        environment: The sandbox's environment variables. They override those of its image.

    Raises:
        InvalidArgumentError: The sandbox does not have this user.
        SandboxGoneError: The sandbox has ended.
    """
    if running is None:
        raise SandboxGoneError("the sandbox ended")
    # An image may ask for all devices of a machine, as images for GPUs do.
    of_devices = device_environment(running.devices)
    variables = {**running.config.environment, **of_devices, **environment}
    try:
        found = find_user_of(running, user or running.config.user)
    except InvalidArgumentError as error:
        if user:
            raise
        if error.reason == ID_TOO_LARGE:
            error.message += "; this is the image's user: change the image, or name another user"
            raise
        raise InvalidArgumentError(
            f"the image's user {shorten(running.config.user)} is not in the sandbox's /etc/passwd "
            "or /etc/group: correct the image, or name another user",
            field="start.user",
        ) from None
    if running.devices.additional_gids:
        found = replace(found, groups=(*found.groups, *running.devices.additional_gids))
    return ExecContext(found, running.working_directory, variables)
