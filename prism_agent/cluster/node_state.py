"""Persists changes of the node's state for a session. If that fails, the session ends."""

from typing import Any

import msgspec

from prism_agent.storage.directory import DataDirectory
from prism_contract.errors import PrismError


class SessionRefusedError(PrismError):
    """The session must end: the control node is not acceptable, or the node must register again."""

    reason = "SESSION_REFUSED"


def save_state(data: DataDirectory, **changes: Any) -> None:
    """Change the node's state, and sync it to disk.

    Raises:
        SessionRefusedError: The disk has an error, so the state is not changed.
    """
    before = data.state
    data.state = msgspec.structs.replace(before, **changes)
    try:
        data.save(durable=True)
    except OSError as error:
        data.state = before
        raise SessionRefusedError(f"--data-dir: cannot store the node's state: {error}") from None
