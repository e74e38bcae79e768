"""Refuses to use gRPC in a process that was forked after its parent had used it.

gRPC would wait forever there, or end the process without an explanation.
"""

import os

from prism_client.errors import ClientError

_is_used = _is_forked = False


def _after_fork() -> None:
    global _is_forked
    _is_forked = _is_used


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_after_fork)


def check_not_forked() -> None:
    """Check that this process may use gRPC.

    Raises:
        ClientError: The process was forked after its parent had used gRPC; the reason is FORKED.
    """
    if _is_forked:
        raise ClientError(
            "this process was forked from one that had used Prism already; start it with "
            'multiprocessing.get_context("spawn"), or use Prism only after the fork',
            reason="FORKED",
        )


def use_grpc() -> None:
    """Record that this process uses gRPC. Raises the same error as `check_not_forked`."""
    global _is_used
    check_not_forked()
    _is_used = True
