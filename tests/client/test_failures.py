"""Which failed calls are repeated, and how errors pass to other processes."""

import pickle

import grpc.aio
import pytest

from prism_client import CopyError, ExecTimeoutError, Result
from prism_client.aio.copying import CopyResult
from prism_client.errors import ClientError
from prism_client.failures import explain, retry_delay_s, to_typed
from prism_contract import errors
from prism_contract.backoff import Backoff
from prism_contract.errors import DiskFullError
from prism_contract.rpc.status import DETAILS_KEY, RemoteError, to_status


@pytest.mark.parametrize("delay_s", [5.0, None])
def test_full_disk_of_the_leader_is_temporary_but_not_that_of_a_node(delay_s: float | None) -> None:
    """Another control node soon leads. Only a leader says when to try again."""
    error = RemoteError(to_status(DiskFullError("the disk is full", retry_after_s=delay_s)))
    assert retry_delay_s(error, Backoff()) == delay_s


def test_change_of_control_nodes_is_repeated_while_another_one_is_under_way() -> None:
    """A node that has just joined becomes a voter by itself, which a script cannot foresee."""
    error = errors.WrongStateError("not possible now", reason="NOT_READY", retry_after_s=1.0)
    assert retry_delay_s(RemoteError(to_status(error)), Backoff()) == 1.0


@pytest.mark.parametrize(
    "error",
    [
        to_typed(RemoteError(to_status(errors.NotFoundError("no file", field="path")))),
        RemoteError(to_status(errors.StoppingError("later"))),
        ClientError("why", reason="FILE_TOO_LARGE"),
        ExecTimeoutError("too long", Result(exit_code=137)),
        CopyError(CopyResult()),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_pass_between_processes(error: errors.PrismError) -> None:
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is type(error)
    assert str(copy) == str(error)
    assert vars(copy) == vars(error)


def test_an_error_keeps_its_fields_in_a_wrapper_like_that_of_ray() -> None:
    original = errors.SandboxGoneError("lost", reason="SANDBOX_LOST", metadata={"cause": "X"})
    wrapper = Exception.__new__(type("Wrapper", (errors.SandboxGoneError,), {}))
    wrapper.cause = original
    assert wrapper.reason == "SANDBOX_LOST"
    assert wrapper.retry is None
    assert wrapper.cause.cause == "X"


def test_an_error_of_prism_that_quotes_a_message_of_grpc_keeps_its_reason() -> None:
    status = to_status(errors.NotFoundError("no file '/logs/http1.x server'"))
    details = grpc.aio.Metadata((DETAILS_KEY, status.SerializeToString()))
    error = grpc.aio.AioRpcError(grpc.StatusCode.NOT_FOUND, grpc.aio.Metadata(), details)
    assert explain(error, "node:8008", 1.0, uses_tls=False).reason == "NOT_FOUND"
