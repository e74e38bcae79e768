"""Errors are converted to gRPC statuses and back."""

import base64
import inspect
from urllib.parse import quote

import grpc
import grpc.aio
import pytest

from prism_contract import errors
from prism_contract.rpc import status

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
    assert remote.metadata == {"leader": "h:1", "origin": remote.origin}
    assert remote.status_code == status.code_of(error)
    assert remote.field == ("spec.env" if issubclass(kind, errors.InvalidArgumentError) else "")
    assert (remote.status_code == grpc.StatusCode.INTERNAL) == (kind is errors.PrismError)


def test_reasons_are_stable_and_unique() -> None:
    assert len({kind.reason for kind in CLASSES}) == len(CLASSES)


def test_long_message_is_cut_to_fit_into_the_trailers() -> None:
    error = errors.InvalidArgumentError("é" * 1_000_000, field="f")
    packed = status.to_status(error)
    assert packed.message.endswith("…")
    assert len(quote(packed.message)) + len(base64.b64encode(packed.SerializeToString())) < 8000


@pytest.mark.parametrize(
    ("code", "message"),
    [(grpc.StatusCode.UNAVAILABLE, "closed"), (grpc.StatusCode.INTERNAL, status.BROKEN_WRITE)],
)
def test_broken_connection_is_unavailable(code: grpc.StatusCode, message: str) -> None:
    damaged = grpc.aio.Metadata((status.DETAILS_KEY, b"\xff\xff\xff"))
    error = grpc.aio.AioRpcError(code, grpc.aio.Metadata(), damaged, message)
    assert status.from_rpc_error(error).reason == "UNAVAILABLE"


def test_message_with_a_file_name_that_is_not_utf_8_is_sent() -> None:
    assert status.to_status(errors.NotFoundError("no a\udcff")).message == r"no a\udcff"
