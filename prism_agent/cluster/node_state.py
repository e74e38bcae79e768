"""Persists changes of the node's state for a session. If that fails, the session ends."""

import contextlib
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from prism_agent.storage.directory import DataDirectory
from prism_contract.errors import PrismError


class SessionRefusedError(PrismError):
    """The session must end: the control node is not acceptable, or the node must register again."""

    reason = "SESSION_REFUSED"


async def save_state(data: DataDirectory, **changes: Any) -> None:
    """Change the node's state, and wait until it is on disk. The event loop goes on meanwhile.

    Raises:
        SessionRefusedError: The disk has an error, so the state is not changed.
    """
    with _changing(data, changes):
        data.save(durable=False)
        await data.sync()


def change_state(data: DataDirectory, **changes: Any) -> None:
    """Like `save_state`, for a change that a crash of the machine may undo."""
    with _changing(data, changes):
        data.save(durable=False)


@contextlib.contextmanager
def _changing(data: DataDirectory, changes: dict[str, Any]) -> Iterator[None]:
    """Change the state, and undo that after an error or a cancellation: a retry must sync too."""
    before = {key: getattr(data.state, key) for key in changes}
    data.state = replace(data.state, **changes)
    try:
        yield
    except BaseException as error:
        data.state = replace(data.state, **before)
        if isinstance(error, OSError):
            text = f"--data-dir: cannot store the node's state: {error}"
            raise SessionRefusedError(text) from None
        raise
