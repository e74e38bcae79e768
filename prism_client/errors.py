"""Errors that the client raises itself. Errors that a server reports are RemoteErrors."""

from prism_contract.errors import PrismError


class ClientError(PrismError):
    """An error that the client detects itself; no server reported it.

    The attribute `reason` identifies the error. docs/sdk.md lists the stable reasons.
    """

    reason = "FAILED"


class UnreachableError(ClientError):
    """No control node accepts a connection."""

    reason = "UNREACHABLE"


class ClusterFaultError(ClientError):
    """An integration has ended an episode for a fault of the cluster. Repeat it without a score.

    `reason` and `cause` are those of the original error.
    """
