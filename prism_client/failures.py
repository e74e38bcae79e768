"""Explains failed calls, and decides whether a retry can help.

A call ends with its result, with a final error, or at its timeout. No sequence of temporary faults
ends it earlier. There are three exceptions: a wrong address or certificate shows quickly, a
transfer from or to a pipe cannot begin again, and QUEUE_FULL goes to the caller, because the
programs of a sandbox can cause it.
"""

import time
from typing import Any, Final

import grpc
from google.rpc import error_details_pb2, status_pb2

from prism_contract import errors, limits
from prism_contract.addresses import is_local
from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError
from prism_contract.reasons import REASONS, REPEAT, has_trait
from prism_contract.rpc.status import DOMAIN, RemoteError, from_rpc_error, to_status

# Reasons that the client assigns to gRPC's own errors, which carry no Prism reason.
#: The server speaks another protocol, such as that of the metrics port.
NOT_AN_API: Final = "NOT_AN_API"
#: The TLS handshake failed.
NOT_TRUSTED: Final = "NOT_TRUSTED"
#: gRPC could not connect, so it sent nothing.
NOT_CONNECTED: Final = "NOT_CONNECTED"

# Parts of gRPC's messages that tell these errors apart.
_NOT_GRPC: Final = ("http1.x server", "http2 header with status", "Failed parsing HTTP/2")
_HANDSHAKE_FAILED: Final = ("Ssl handshake failed", "is not in peer certificate")
_CONNECT_FAILED: Final = "failed to connect"

#: These statuses of a retry do not tell whether an earlier attempt was executed.
_INCONCLUSIVE_STATUSES: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
    }
)


class Deadline:
    """A point in time, given as seconds from now."""

    def __init__(self, time_s: float) -> None:
        self.time_s = time_s
        self._at = time.monotonic() + time_s

    @property
    def left_s(self) -> float:
        """Seconds until the deadline; 0 after it."""
        return max(0.0, self._at - time.monotonic())


# ── Errors that programs can tell apart by their class ───────────────────────────────────────────


#: The SDK method to suggest if a sandbox has the wrong state.
_SUGGESTED_METHOD_BY_STATE: Final = {
    "STOPPED": "start()",
    "PAUSED": "resume()",
    "SAVED": "resume()",
}


def _to_text(error: RemoteError) -> str:
    """Return the message with a hint at the SDK method to call. prismctl adds its own hint."""
    call = _SUGGESTED_METHOD_BY_STATE.get(error.metadata.get("state", ""))
    # If the sandbox could not start, another start would not help.
    if call is None or error.metadata.get("during") == "start":
        return error.message
    return f"{error.message}; call {call} on the sandbox first"


def _remote(kind: type[PrismError]) -> type[RemoteError]:
    """Return a class for errors of this kind that a server has reported."""
    members = {"__doc__": kind.__doc__, "__str__": _to_text}
    error_class = type(kind.__name__, (RemoteError, kind), members)
    # pickle looks up the class by its name in this module.
    globals()[kind.__name__] = error_class
    return error_class


_KINDS: Final = [
    kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, PrismError) and "__init__" not in vars(kind)
]
_CLASS_OF_REASON: Final = {kind.reason: _remote(kind) for kind in _KINDS}
_CLASS_OF_REASON.update(
    {each: _CLASS_OF_REASON["SANDBOX_GONE"] for each in REASONS if has_trait(each, "ended")}
)
_CLASS_OF_REASON["CREATE_RATE_EXCEEDED"] = _CLASS_OF_REASON[errors.QuotaExceededError.reason]
#: The classes for errors whose reason has no class of its own, such as FILE_NOT_FOUND.
_CLASS_OF_STATUS: Final = {
    grpc.StatusCode.INVALID_ARGUMENT: _CLASS_OF_REASON["INVALID_ARGUMENT"],
    grpc.StatusCode.NOT_FOUND: _CLASS_OF_REASON["NOT_FOUND"],
    grpc.StatusCode.ALREADY_EXISTS: _CLASS_OF_REASON["ALREADY_EXISTS"],
    grpc.StatusCode.FAILED_PRECONDITION: _CLASS_OF_REASON["WRONG_STATE"],
    grpc.StatusCode.UNAUTHENTICATED: _CLASS_OF_REASON["UNAUTHENTICATED"],
    grpc.StatusCode.PERMISSION_DENIED: _CLASS_OF_REASON["PERMISSION_DENIED"],
    grpc.StatusCode.DEADLINE_EXCEEDED: _CLASS_OF_REASON["DEADLINE_EXCEEDED"],
}


def to_typed(error: RemoteError) -> RemoteError:
    """Return the error as an instance of the class that belongs to its reason.

    So a program can write `except NotFoundError`, whether the client or a server raised it.
    """
    kind = _CLASS_OF_REASON.get(error.reason) or _CLASS_OF_STATUS.get(error.status_code)
    return error if kind is None else kind(error.status)


def error_of(result: Any) -> RemoteError:
    """Convert the failure of a batch item or of a node to the error of an ordinary call."""
    status = status_pb2.Status(code=result.code, message=result.message)
    status.details.add().Pack(error_details_pb2.ErrorInfo(reason=result.reason, domain=DOMAIN))
    return to_typed(RemoteError(status))


def explain(
    rpc_error: grpc.RpcError, address: str, timeout_s: float, *, uses_tls: bool
) -> RemoteError:
    """Return the error of a failed call, with a readable message and the server's address.

    Args:
        rpc_error: The error that gRPC raised.
        address: The control node that was called.
        timeout_s: The timeout of the call, for the message.
        uses_tls: Whether the client uses TLS.
    """
    error = to_typed(from_rpc_error(rpc_error))
    error.add_note(f"server: {address}")
    if not error.status.details and any(part in error.message for part in _NOT_GRPC):
        error.add_note(f"gRPC: {error.message}")
        error.message = f"{address} answers, but is not a Prism API"
        error.reason = NOT_AN_API
    elif error.reason == "UNAUTHENTICATED" and is_local(address):
        error.message += (
            "; on a control node's machine, the OS user that runs prismd has the operator role"
        )
    # This error comes from gRPC itself, whose message is hard to understand.
    elif error.reason == "UNAVAILABLE":
        grpc_message = error.message
        error.add_note(f"gRPC: {grpc_message}")
        error.message = f"the connection to {address} broke"
        if any(part in grpc_message for part in _HANDSHAKE_FAILED):
            error.reason = NOT_TRUSTED
            error.message = (
                f"{address} does not use TLS, or its certificate has expired, is not valid for "
                "control.prism, or is not signed by the CA of your token or of PRISM_TLS_CA"
            )
        elif _CONNECT_FAILED in grpc_message:
            error.reason = NOT_CONNECTED
            if not uses_tls and is_local(address):
                error.message += (
                    "; if the cluster is still forming, see the control node's log; users other "
                    "than the one that runs prismd need a token: `prismctl invite laptop`"
                )
            elif not uses_tls:
                error.message += (
                    "; if the cluster uses TLS, you need a token for that cluster: on the machine "
                    "of a control node, `prismctl invite laptop NAME` prints the command that logs "
                    "you in"
                )
    elif error.reason == "DEADLINE_EXCEEDED" and not error.status.details:  # else Prism says why
        error.message = f"{address} gave no answer within {timeout_s:g} s"
    return error


def node_unreachable(message: str) -> RemoteError:
    """Return the error that a control node reports for a node that does not answer."""
    error = errors.NodeUnreachableError(message, retry_after_s=limits.RECONNECT_MIN_S)
    return to_typed(RemoteError(to_status(error)))


def from_node(error: RemoteError, node_name: str) -> RemoteError:
    """Return the error of a direct call as a control node would have passed it on."""
    if not has_trait(error.reason, "no_connection"):
        return error
    return node_unreachable(
        f"prism-agent on node {node_name} does not answer: the connection failed"
    )


def needs_cause(error: RemoteError, method: str) -> bool:
    """Return whether the control plane may know more about an error than the node."""
    return (
        isinstance(error, errors.SandboxGoneError | errors.NodeUnreachableError)
        or "ended" in error.metadata
        or (method, error.reason) == ("AttachExec", "NOT_FOUND")
    )


# ── Retries ──────────────────────────────────────────────────────────────────────────────────────


def had_no_effect(error: BaseException) -> bool:
    """Return whether the server certainly did nothing, in any attempt with this request id."""
    return isinstance(error, RemoteError) and error.status_code not in _INCONCLUSIVE_STATUSES


def may_have_had_effect(error: PrismError) -> bool:
    """Return whether the server may have executed the request although the call failed."""
    attempts = (error, error.__cause__)
    return not had_no_effect(error) and any(
        isinstance(attempt, RemoteError) and has_trait(attempt.reason, "may_have_run")
        for attempt in attempts
    )


def is_recovering(error: PrismError) -> bool:
    """Return whether a control node has stopped waiting for a sandbox that still comes back."""
    is_late = error.reason == errors.DeadlineError.reason
    return is_late and bool(error.cause) and error.retry == REPEAT


def retry_delay_s(error: PrismError, backoff: Backoff) -> float | None:
    """Return how long to wait before the next attempt, or None if the error is final.

    This is the one rule for all calls and streams (docs/adr/0285).
    """
    if not isinstance(error, RemoteError):
        is_temporary = error.retry == REPEAT
    elif has_trait(error.reason, "retry_if_told"):
        is_temporary = error.retry_after_s is not None
    elif error.status_code is grpc.StatusCode.UNAVAILABLE:
        is_temporary = not has_trait(error.reason, "never_retried")
    else:
        # A server that shuts down cancels its calls. The client's own cancellations never get here.
        is_temporary = error.reason == "CANCELLED" or is_recovering(error)
    return max(backoff.next_s(), error.retry_after_s or 0.0) if is_temporary else None
