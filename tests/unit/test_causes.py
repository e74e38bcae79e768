"""What helps after each reason for which a sandbox does not run."""

import pytest

from prism_agent.sandboxes.disk_pressure import NODE_DISK_PRESSURE
from prism_agent.sandboxes.memory_pressure import NODE_MEMORY_PRESSURE
from prism_contract.causes import Condition
from prism_contract.errors import WrongStateError
from prism_contract.rpc.status import RemoteError, to_status
from prism_control.state.history_handlers import HISTORY_LOST, HISTORY_UNREACHABLE
from prism_control.state.model import LEASE_EXPIRED, NODE_DRAINED, PREEMPTED
from prism_control.state.report_handlers import NODE_FORGOT


@pytest.mark.parametrize(
    ("state", "reason", "retry"),
    [
        ("STOPPING", PREEMPTED, "repeat"),
        ("STOPPING", NODE_DRAINED, "repeat"),
        ("PENDING", LEASE_EXPIRED, "repeat"),
        ("SCHEDULED", HISTORY_UNREACHABLE, "repeat"),
        ("FAILED", HISTORY_LOST, "recreate"),
        ("DELETING", NODE_DRAINED, "recreate"),
        ("STOPPED", NODE_MEMORY_PRESSURE, "recreate"),
        ("STOPPED", NODE_DISK_PRESSURE, "recreate"),
        ("LOST", NODE_FORGOT, "recreate"),
        ("STOPPED", "OUT_OF_MEMORY", None),
        ("FAILED", "START_FAILED", None),
        ("FAILED", "START_TIMEOUT", "recreate"),
        ("FAILED", "REGISTRY_UNREACHABLE", "recreate"),
        ("FAILED", "REGISTRY_BUSY", "recreate"),
        ("FAILED", "OBJECT_STORE_FAILED", "recreate"),
        ("FAILED", "WORKER_LOST", "recreate"),
        ("FAILED", "IMAGE_NOT_FOUND", None),
        ("PENDING", "NO_SUITABLE_NODE", None),
    ],
)
def test_a_client_learns_the_cause_and_what_helps(state: str, reason: str, retry: str | None):
    sent = Condition("web", state, reason).explain(WrongStateError("it does not run"))
    error = RemoteError(to_status(sent))
    assert error.cause == reason
    assert error.retry == retry
    assert (error.retry_after_s is not None) == (retry == "repeat")
    assert ("does not help" in error.message) == (retry is None and state != "PENDING")


@pytest.mark.parametrize("state", ["STOPPED", "SAVED"])
def test_a_sandbox_with_files_is_not_given_up_after_a_slow_start(state: str):
    condition = Condition("web", state, "START_TIMEOUT")
    assert condition.retry is None
    assert condition.advice.endswith("start the sandbox again")


def test_a_sandbox_that_was_deleted_after_a_slow_start_is_not_to_be_recreated():
    condition = Condition("web", "DELETED", "START_TIMEOUT")
    assert condition.retry is None
    assert condition.advice == "START_TIMEOUT"
