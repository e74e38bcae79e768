"""Keeps a retried removal by name from removing a later object of that name (docs/adr/0285).

This is for a retry that `calls.once` cannot recognize: its client sends no id, the control nodes
are not all upgraded, or the removal has no command in the log.
"""

from typing import Final

from prism_contract.errors import WrongStateError
from prism_control.calls.context import ApiContext
from prism_daemon_base import caller

#: The age of a retry lacks its time in transit, and another control node's clock may have given the
#: object its time. So an object must be older than the first attempt by this much.
_MARGIN_MS: Final = 2000


def check_older_than_call(api: ApiContext, what: str, create_ms: int) -> None:
    """Check that an object existed at the first attempt of the current call, if this is a retry.

    Call it on the leader, with no `await` between the check and the choice of what is removed.

    Args:
        api: The leader.
        what: The kind and the name of the object, for the message.
        create_ms: When the object was created or replaced, in milliseconds since 1970.

    Raises:
        WrongStateError: It may be newer. The times cannot prove that the first attempt meant
            another object, so neither success nor NOT_FOUND would be a safe answer.
    """
    age_ms = caller.retry_age_ms()
    # An object has the time of the cluster or of a leader, so the slower clock decides.
    if age_ms is not None and create_ms > api.expiry_time_ms() - age_ms - _MARGIN_MS:
        raise newer_than_call(what)


def newer_than_call(what: str) -> WrongStateError:
    """Return the error of a retry that spares an object. `what` is its kind and its name."""
    return WrongStateError(
        f"{what} was not removed: the request had to be repeated, and this may be another "
        "object of the same name; check it, and remove it again if it is the one that you mean",
        reason="NEWER_THAN_REQUEST",
    )
