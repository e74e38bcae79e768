"""The default of `on_node_loss`, from the options of a client to the stored spec."""

from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.create import request as flags
from prism_client.aio.options import make_request
from prism_contract.errors import InvalidArgumentError
from prism_contract.specs import inherit
from prism_control.api.sandboxes.requests import create_command
from prism_control.encoding.rows import spec_proto
from prism_control.state.model import SandboxState
from prism_control.state.projects import NO_QUOTA, UpdateProject
from tests.rigs.state_builders import Driver, register

LOST = pb.ON_NODE_LOSS_LOST
RESTORE = pb.ON_NODE_LOSS_RESTORE


def cluster(*, restores: bool) -> Driver:
    driver = Driver()
    driver.run(register(), UpdateProject("", NO_QUOTA, 1, restores=restores))
    driver.run(UpdateProject("", NO_QUOTA, 2))  # another change keeps the setting
    driver.create_in_state(SandboxState.READY)
    return driver


def stored(driver: Driver, request: pb.CreateSandboxRequest, original: Any) -> pb.SandboxSpec:
    if original is not None:
        spec = pb.SandboxSpec(on_node_loss=original, unprotected_reason="old")
        request.spec.CopyFrom(inherit(spec, request.spec))
    return spec_proto(driver.run_one(create_command(request, driver.machine)[0]).sandbox.spec)


@pytest.mark.parametrize(
    ("option", "variable", "original", "restores", "expected"),
    [
        ("", "", None, False, LOST),
        ("", "", None, True, RESTORE),
        ("", "", LOST, True, RESTORE),
        ("", "", RESTORE, False, RESTORE),
        ("", "", pb.ON_NODE_LOSS_RESCHEDULE, True, pb.ON_NODE_LOSS_RESCHEDULE),
        ("", "restore", LOST, False, RESTORE),
        ("", "lost", RESTORE, True, LOST),
        ("lost", "restore", RESTORE, True, LOST),
        ("restore", "lost", LOST, False, RESTORE),
    ],
)
def test_the_order_is_option_variable_original_project(
    monkeypatch: pytest.MonkeyPatch,
    option: str,
    variable: str,
    original: Any,
    restores: bool,
    expected: int,
) -> None:
    monkeypatch.setenv("PRISM_ON_NODE_LOSS", variable)
    options: Any = {"on_node_loss": option} if option else {}
    for request in (make_request("host", options), flags.make_request(options)):
        spec = stored(cluster(restores=restores), request, original)
        assert spec.on_node_loss == expected
        assert spec.HasField("history") == (expected == RESTORE)
        assert not spec.unprotected_reason


@pytest.mark.parametrize("source", ["variable", "original", "project"])
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"volumes": {"data": "/data"}}, "it has a volume"),
        ({"node": "n1"}, "it is tied to one node"),
        ({"near": "name-s1"}, "it is tied to one node"),
        ({"history": "0s"}, "its history is turned off"),
        ({"runtime": "fake"}, "its runtime cannot save the files of steps"),
    ],
)
def test_a_sandbox_that_cannot_be_restored_starts_under_a_default_and_says_why(
    monkeypatch: pytest.MonkeyPatch, source: str, options: Any, reason: str
) -> None:
    monkeypatch.setenv("PRISM_ON_NODE_LOSS", "restore" if source == "variable" else "")
    driver = cluster(restores=source == "project")
    spec = stored(driver, make_request("host", options), RESTORE if source == "original" else None)
    assert spec.on_node_loss == LOST
    assert spec.unprotected_reason == reason


@pytest.mark.parametrize("options", [{"node": "n1"}, {"history": 0}])
def test_protection_that_was_asked_for_is_never_dropped(options: Any) -> None:
    request = make_request("host", options | {"on_node_loss": "restore"})
    with pytest.raises(InvalidArgumentError, match="leave out one of the two"):
        stored(cluster(restores=True), request, None)


@pytest.mark.parametrize("original", [None, RESTORE])
@pytest.mark.parametrize("repeats", [False, True])
def test_a_project_allows_repeats_unless_the_sandbox_refuses(repeats: bool, original: Any) -> None:
    for options, expected in (({}, repeats), ({"repeat_with_network": False}, False)):
        driver = cluster(restores=True)
        driver.run(UpdateProject("", NO_QUOTA, 1, repeats=repeats), UpdateProject("", NO_QUOTA, 2))
        request = make_request("host", options)  # type: ignore[arg-type]
        assert stored(driver, request, original).repeat_with_network == expected


def test_no_variable_makes_a_sandbox_lose_its_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_ON_NODE_LOSS", "reschedule")
    with pytest.raises(InvalidArgumentError, match="use lost or restore"):
        make_request("host", {})
