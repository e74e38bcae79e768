"""The command of a container, and when it starts again."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

#: The names of Docker's restart policies.
RESTART_POLICIES: Final = ("no", "always", "unless-stopped", "on-failure")


def merge_command(
    image: Mapping[str, Any], entrypoint: Sequence[str] | None, command: Sequence[str] | None
) -> tuple[list[str], list[str]]:
    """Return the entrypoint and the command of a container. Together they are its argv.

    Args:
        image: The `Config` of its image.
        entrypoint: Its own entrypoint. None selects the image's. `[""]` means no entrypoint, and
            like any other own entrypoint it also drops the image's command.
        command: Its own command. As in Docker, an empty one is the same as None.
    """
    if not entrypoint and not command:
        command = image.get("Cmd")
    if entrypoint is None:
        entrypoint = image.get("Entrypoint")
    words = list(entrypoint or ())
    return [] if words == [""] else words, list(command or ())


@dataclass(frozen=True)
class RestartPolicy:
    """When the command of a container starts again after it has ended.

    Attributes:
        name: One of `RESTART_POLICIES`.
        retries: How often "on-failure" starts it again. 0 means that there is no limit.
    """

    name: str = "no"
    retries: int = 0

    @property
    def is_always(self) -> bool:
        """Whether the command also starts again after a success."""
        return self.name in ("always", "unless-stopped")

    @property
    def restarts_max(self) -> int | None:
        """How often the command can start again. None means that there is no limit."""
        if self.name == "no":
            return 0
        return None if self.is_always or self.retries <= 0 else self.retries

    def applies(self, exit_code: int, restarts: int) -> bool:
        """Return whether a command starts again after this exit, and so many earlier restarts."""
        has_restarts = self.restarts_max is None or restarts < self.restarts_max
        return has_restarts and (self.is_always or exit_code != 0)
