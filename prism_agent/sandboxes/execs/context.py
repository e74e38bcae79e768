"""The settings that an exec inherits from its sandbox: user, directory and environment."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from prism_agent.data.images.image import ImageConfig
from prism_agent.linux.devices.cdi import Edits
from prism_agent.linux.devices.pool import NO_EDITS
from prism_agent.linux.devices.pool import environment as device_environment
from prism_agent.runtime.guest import ID_TOO_LARGE, Guest, User
from prism_contract.errors import InvalidArgumentError, SandboxGoneError
from prism_contract.names import shorten
from prism_contract.reasons import BY_SANDBOX


@dataclass(frozen=True, slots=True)
class RunningSandbox:
    """A guest, with the settings that its commands and file calls get.

    Attributes:
        guest: The guest.
        config: The settings of its image.
        devices: The device nodes, mounts and variables of its devices.
    """

    guest: Guest
    config: ImageConfig = field(default_factory=ImageConfig)
    devices: Edits = NO_EDITS

    @property
    def working_directory(self) -> str:
        """The directory in which commands start, and to which paths are relative."""
        return self.config.working_directory or "/"


@dataclass(frozen=True, slots=True)
class ExecContext:
    """The settings that an exec inherits from its sandbox.

    Attributes:
        user: The user to run as.
        directory: The working directory, unless the request names one.
        environment: Environment variables. Those of the request override them.
        options: Options to prepend to these environment variables, wherever their values come from.
    """

    user: User
    directory: str
    environment: Mapping[str, str]
    options: Mapping[str, str]


async def find_context(
    running: RunningSandbox | None,
    user: str,
    environment: Mapping[str, str],
    groups: Iterable[str] = (),
    options: Mapping[str, str] | None = None,
) -> ExecContext:
    """Return the context of a new exec.

    Args:
        running: The running sandbox, with the settings of its image.
        user: The user that the request names. If empty, the image's user is used.
        environment: The sandbox's environment variables. They override those of its image.
        groups: Further groups that the request names.
        options: As in `ExecContext`.

    Raises:
        InvalidArgumentError: The sandbox does not have this user, or one of the groups.
        SandboxGoneError: The sandbox has ended.
    """
    if running is None:
        raise SandboxGoneError("the sandbox ended")
    # An image may ask for all devices of a machine, as images for GPUs do.
    device_variables = device_environment(running.devices)
    variables = {**running.config.environment, **device_variables, **environment}
    try:
        account = await running.guest.find_user(user or running.config.user)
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
            metadata=BY_SANDBOX,
        ) from None
    requested_gids = [await _find_group(running.guest, each) for each in groups]
    # As in Docker, the primary group is also a supplementary group. Otherwise a setgid program
    # would drop the primary group, and could read files that deny access to that group.
    ids = (account.gid, *requested_gids, *running.devices.additional_gids, *account.groups)
    account = replace(account, groups=tuple(dict.fromkeys(ids)))
    return ExecContext(account, running.working_directory, variables, options or {})


async def _find_group(guest: Guest, name: str) -> int:
    try:
        return (await guest.find_user(f"0:{name}")).gid
    except InvalidArgumentError as error:
        message = error.message.replace("start.user", "start.groups", 1)
        raise InvalidArgumentError(message, field="start.groups", metadata=error.metadata) from None
