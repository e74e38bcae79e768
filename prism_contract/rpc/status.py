"""Converts between PrismError and gRPC statuses with error details (google.aip.dev/193)."""

import contextlib
from collections.abc import Iterable
from typing import Any, Final

import grpc
from google.protobuf import duration_pb2
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from prism_contract import errors, limits
from prism_contract.reasons import row_of

DOMAIN: Final = "prism"
DETAILS_KEY: Final = "grpc-status-details-bin"
#: Key of the initial metadata that repeats the error status. If a call fails while the client is
#: still sending, gRPC can lose the final status, but it delivers the initial metadata.
FAILURE_KEY: Final = "prism-failure-bin"
#: gRPC drops a response with more than 8 KiB of trailers, and the trailers contain up to three
#: copies of the error message. In one of them, each byte that is not ASCII takes three bytes.
_MESSAGE_BYTES_MAX: Final = 1000

#: Message of the INTERNAL error that grpc.aio raises if the connection breaks during a write.
BROKEN_WRITE: Final = "Internal error from Core"
#: Parts of the messages with which gRPC and Prism's server refuse a request for its size. Their
#: status is RESOURCE_EXHAUSTED, as if the server were busy.
_REQUEST_TOO_LARGE: Final = ("Sent message larger than max", "a message of the client is longer")
#: Prism's server refuses a call with this message before it reads the call, and sends no details.
_SERVER_FULL: Final = "too many calls are in progress: retry later"
#: The retry delay after that refusal.
_SERVER_FULL_RETRY_S: Final = 1.0
_CODE_OF_VALUE: Final = {code.value[0]: code for code in grpc.StatusCode}
#: Parts of gRPC's own messages, and what they mean.
_CONNECTION_FAILURES: Final = {
    "refused": "the connection was refused",
    "timed out": "the connection timed out",
    "deadline": "the deadline passed",
    "certificate": "a TLS certificate was not accepted",
    "handshake": "the TLS handshake failed",
    "resol": "its host name cannot be resolved",
}


def code_of(error: errors.PrismError) -> grpc.StatusCode:
    """Return the gRPC status code of an error, also if another process has reported it.

    A class of `errors` has the status of its own reason. So a `WrongStateError` keeps its status
    if it passes on the reason of a failed start.
    """
    if isinstance(error, RemoteError):
        return error.status_code
    kinds: list[Any] = [each for each in type(error).__mro__ if each.__module__ == errors.__name__]
    is_plain = kinds[0] is errors.PrismError and error.reason != error.cause
    status = row_of(error.reason if is_plain else kinds[0].reason).status
    return grpc.StatusCode[status or "INTERNAL"]


def code_from_number(value: int) -> grpc.StatusCode:
    """Return the status code with this number; UNKNOWN if no code has it."""
    return _CODE_OF_VALUE.get(value, grpc.StatusCode.UNKNOWN)


def to_status(error: errors.PrismError) -> status_pb2.Status:
    """Return the google.rpc.Status to send to a caller.

    The details are ErrorInfo, BadRequest if a field is wrong, and RetryInfo if a retry can help. A
    RemoteError keeps the code and the details that the other process sent.
    """
    if isinstance(error, RemoteError):
        sent = error.status
        return status_pb2.Status(code=sent.code, message=error.message, details=sent.details)
    # A file name that is not UTF-8 contains surrogates, which protobuf refuses.
    encoded = error.message.encode(errors="backslashreplace")
    message = encoded[:_MESSAGE_BYTES_MAX].decode(errors="ignore")
    if len(encoded) > _MESSAGE_BYTES_MAX:
        message += "…"
    status = status_pb2.Status(code=code_of(error).value[0], message=message)
    metadata = error.metadata | {"origin": error.origin}
    status.details.add().Pack(
        error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=metadata)
    )
    if isinstance(error, errors.InvalidArgumentError) and error.field:
        status.details.add().Pack(
            error_details_pb2.BadRequest(
                field_violations=[
                    error_details_pb2.BadRequest.FieldViolation(
                        field=error.field, description=message, reason=error.reason
                    )
                ]
            )
        )
    if error.retry_after_s is not None:
        delay = duration_pb2.Duration()
        delay.FromNanoseconds(int(error.retry_after_s * 1e9))
        status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay=delay))
    return status


class RemoteError(errors.PrismError):
    """An error that another process returned. `status` is the unchanged status it sent."""

    def __init__(self, status: status_pb2.Status) -> None:
        info = error_details_pb2.ErrorInfo()
        retry = error_details_pb2.RetryInfo()
        bad = error_details_pb2.BadRequest()
        retry_after_s: float | None = None
        for detail in status.details:
            if detail.Is(info.DESCRIPTOR):
                detail.Unpack(info)
            elif detail.Is(retry.DESCRIPTOR):
                detail.Unpack(retry)
                retry_after_s = retry.retry_delay.ToNanoseconds() / 1e9
            elif detail.Is(bad.DESCRIPTOR):
                detail.Unpack(bad)
        super().__init__(
            status.message,
            field=bad.field_violations[0].field if bad.field_violations else "",
            retry_after_s=retry_after_s,
            reason=info.reason or code_from_number(status.code).name,
            metadata=dict(info.metadata),
        )
        self.status = status

    @property
    def status_code(self) -> grpc.StatusCode:
        """The gRPC status code that the other process returned."""
        return code_from_number(self.status.code)


def from_rpc_error(error: grpc.RpcError) -> RemoteError:
    """Convert a gRPC error of a client call, with its details.

    This reads the trailing metadata itself, because `grpc_status.rpc_status.from_call` fails on
    AioRpcError.
    """
    call: Any = error
    for key, value in call.trailing_metadata() or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            status = status_pb2.Status()
            with contextlib.suppress(DecodeError):  # the server is not part of Prism
                status.ParseFromString(value)
                return RemoteError(status)
    code = call.code()
    message = call.details() or ""
    is_exhausted = code is grpc.StatusCode.RESOURCE_EXHAUSTED
    if is_exhausted and any(part in message for part in _REQUEST_TOO_LARGE):
        text = (
            f"the request is larger than {limits.MESSAGE_BYTES_MAX // limits.MIB} MiB: "
            "put large data into a file, or send it as the input of a command"
        )
        return RemoteError(to_status(errors.InvalidArgumentError(text)))
    if is_exhausted and message == _SERVER_FULL:
        full = errors.TooManyCallsError(message, retry_after_s=_SERVER_FULL_RETRY_S)
        return RemoteError(to_status(full))
    if code is grpc.StatusCode.INTERNAL and message == BROKEN_WRITE:
        code = grpc.StatusCode.UNAVAILABLE
        message = "the connection broke while sending"
    return RemoteError(status_pb2.Status(code=code.value[0], message=message))


def from_peer_error(error: grpc.RpcError, peer: str) -> RemoteError:
    """Convert the error of a call from one daemon to another, so that a client may see it.

    gRPC's own messages contain internal addresses. They are replaced by one that names `peer`.
    """
    remote = from_rpc_error(error)
    if remote.status.details or remote.reason not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
        return remote
    causes = (text for part, text in _CONNECTION_FAILURES.items() if part in remote.message.lower())
    message = f"{peer} does not answer: {next(causes, 'the connection failed')}"
    return RemoteError(status_pb2.Status(code=remote.status.code, message=message))


def failure_metadata(error: errors.PrismError) -> tuple[tuple[str, bytes], ...]:
    """Return initial metadata with an error, for a call that fails while the client still sends."""
    return ((FAILURE_KEY, to_status(error).SerializeToString()),)


def failure_from_metadata(metadata: Iterable[tuple[str, str | bytes]] | None) -> RemoteError | None:
    """Return the error that `failure_metadata` put in a call's initial metadata, or None."""
    for key, value in metadata or ():
        if key == FAILURE_KEY and isinstance(value, bytes):
            status = status_pb2.Status()
            with contextlib.suppress(DecodeError):
                status.ParseFromString(value)
                return RemoteError(status)
    return None
