"""Tells a wait that has expired from a wrong result. Only the first lets a test run again."""

import subprocess

import grpc

from prism_contract.errors import PrismError

_TIME_IS_UP = {"DEADLINE_EXCEEDED", "START_TIMEOUT", "WAIT_TIMEOUT", "STALLED"}


class ExpiredWaitError(AssertionError):
    """A condition has not become true in time."""


def is_expired_wait(error: BaseException) -> bool:
    """Return whether an error says only that something has taken too long."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_expired_wait, error.exceptions))
    context = error.__context__
    if isinstance(context, AssertionError) and not is_expired_wait(context):
        return False  # the cleanup after a wrong result was slow
    if isinstance(error, PrismError):
        return error.reason in _TIME_IS_UP
    if isinstance(error, grpc.RpcError):
        return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    return isinstance(error, TimeoutError | subprocess.TimeoutExpired | ExpiredWaitError)
