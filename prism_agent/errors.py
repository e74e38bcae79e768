"""Errors that several packages of the agent share."""


class StartError(Exception):
    """A sandbox could not be started; the message says why, for users."""

    reason = "START_FAILED"


class BootEndedError(StartError):
    """A virtual machine has ended during its boot."""


class StartTimeoutError(StartError):
    """A runtime has not started a sandbox in time. Another attempt can succeed."""

    reason = "START_TIMEOUT"


def first_exception(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first exception of an exception group, which may contain other groups."""
    first = group.exceptions[0]
    return first_exception(first) if isinstance(first, BaseExceptionGroup) else first
