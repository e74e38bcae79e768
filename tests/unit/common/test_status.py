"""Errors are converted to gRPC statuses and back."""

import inspect

import grpc
import grpc.aio
import pytest
from google.protobuf import any_pb2
from google.rpc import status_pb2

from prism_common import errors
from prism_common.rpc import status

CLASSES = [
    kind
    for _, kind in inspect.getmembers(errors, inspect.isclass)
    if issubclass(kind, errors.PrismError) and kind is not errors.NotServedError
]


@pytest.mark.parametrize("kind", CLASSES, ids=lambda kind: kind.__name__)
def test_error_is_unchanged_after_conversion_to_a_status_and_back(
    kind: type[errors.PrismError],
) -> None:
    error = kind("what is wrong", field="spec.env", retry_after_s=1.25, metadata={"leader": "h:1"})
    remote = status.RemoteError(status.to_status(error))
    assert remote.message == "what is wrong"
    assert remote.reason == kind.reason
    assert remote.retry_after_s == 1.25
    assert remote.metadata == {"leader": "h:1"}
    assert remote.status_code == status.code_of(error)
    assert remote.field == ("spec.env" if issubclass(kind, errors.InvalidArgumentError) else "")
    assert (remote.status_code == grpc.StatusCode.INTERNAL) == (kind is errors.PrismError)


def test_reasons_are_stable_and_unique() -> None:
    assert len({kind.reason for kind in CLASSES}) == len(CLASSES)


def test_remote_error_is_passed_on_unchanged() -> None:
    original = status.to_status(errors.QueueFullError("full", retry_after_s=2))
    original.details.append(
        any_pb2.Any(type_url="type.googleapis.com/unknown.Thing", value=b"\x01")
    )
    assert status.to_status(status.RemoteError(original)) == original


def test_long_message_is_cut_to_fit_into_the_trailers() -> None:
    error = errors.InvalidArgumentError("é" * 1_000_000, field="f")
    packed = status.to_status(error)
    assert packed.message.endswith("…")
    assert packed.ByteSize() < 8000


def _failed_call(
    trailers: list[tuple[str, str | bytes]], code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE
) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(
        code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailers), details="Socket closed"
    )


@pytest.mark.parametrize("trailers", [[], [(status.DETAILS_KEY, b"\xff\xff\xff")]])
def test_error_without_details_has_its_status_code_as_reason(
    trailers: list[tuple[str, str | bytes]],
) -> None:
    error = status.from_rpc_error(_failed_call(trailers))
    assert (error.reason, error.message) == ("UNAVAILABLE", "Socket closed")


def test_connection_that_breaks_during_a_write_is_unavailable() -> None:
    broken = grpc.aio.AioRpcError(
        grpc.StatusCode.INTERNAL, grpc.aio.Metadata(), grpc.aio.Metadata(), status.BROKEN_WRITE
    )
    assert status.from_rpc_error(broken).status_code is grpc.StatusCode.UNAVAILABLE


def test_unknown_status_number_becomes_unknown() -> None:
    assert status.code_from_number(4711) is grpc.StatusCode.UNKNOWN
    assert status.RemoteError(status_pb2.Status(code=4711)).reason == "UNKNOWN"
