"""Projects on real control nodes: a user of one project cannot find anything of another."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from prism.project.v1 import project_pb2 as pb
from prism.project.v1 import project_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_client import Prism
from prism_common.rpc.status import RemoteError, from_rpc_error
from prism_daemon.caller import PROJECT
from tests.integration.harness import Cluster, ControlNode, environment, run_prismctl

SERVICE = sandbox_pb2.DESCRIPTOR.services_by_name["SandboxService"]
#: Methods that name no sandbox. Each has a test of its own below.
WITHOUT_SANDBOX = {
    "CreateSandbox",
    "BatchCreateSandboxes",
    "ListSandboxes",
    "WatchSandboxes",
    "MeasureSandboxes",
}
TIMEOUT_S = 20.0
ALICE = ((PROJECT, "alice"),)
MALLORY = ((PROJECT, "mallory"),)


def projects(node: ControlNode) -> Any:
    return project_pb2_grpc.ProjectServiceStub(node.channel)


@pytest.fixture(scope="module")
def secret(three: Cluster) -> Iterator[sandbox_pb2.Sandbox]:
    """A sandbox of the project alice. There is another project, mallory."""
    node = three.nodes[0]
    for name in ("alice", "mallory"):
        projects(node).CreateProject(pb.CreateProjectRequest(name=name), timeout=TIMEOUT_S)
    created = node.sandboxes.CreateSandbox(
        sandbox_pb2.CreateSandboxRequest(name="secret-web", request_id="r-1"),
        timeout=TIMEOUT_S,
        metadata=ALICE,
    )
    yield created
    request = sandbox_pb2.DeleteSandboxRequest(sandbox=created.id)
    node.sandboxes.DeleteSandbox(request, timeout=TIMEOUT_S, metadata=ALICE)
    for name in ("alice", "mallory"):
        projects(node).DeleteProject(pb.DeleteProjectRequest(name=name), timeout=TIMEOUT_S)


def request_for(method: Any, reference: str) -> Message:
    """Return a request of a method that names a sandbox."""
    request: Any = GetMessageClass(method.input_type)()
    part = request
    if "requests" in method.input_type.fields_by_name:
        part = request.requests.add()
    elif "start" in method.input_type.fields_by_name:
        part = request.start
    part.sandbox = reference
    return request


def call(node: ControlNode, method: Any, request: Message, metadata: Any) -> RemoteError | Message:
    """Make a call of any kind, and return its error or its first response."""
    name = {
        (False, False): "unary_unary", (False, True): "unary_stream",
        (True, False): "stream_unary", (True, True): "stream_stream",
    }[method.client_streaming, method.server_streaming]  # fmt: skip
    send = getattr(node.channel, name)(
        f"/{SERVICE.full_name}/{method.name}",
        request_serializer=type(request).SerializeToString,
        response_deserializer=GetMessageClass(method.output_type).FromString,
    )
    given = iter([request]) if method.client_streaming else request
    try:
        answer = send(given, timeout=TIMEOUT_S, metadata=metadata)
        return next(answer) if method.server_streaming else answer
    except grpc.RpcError as error:
        return from_rpc_error(error)


@pytest.mark.parametrize("method", [each.name for each in SERVICE.methods])
def test_no_method_tells_whether_a_sandbox_of_another_project_exists(
    three: Cluster, secret: sandbox_pb2.Sandbox, method: str
) -> None:
    if method in WITHOUT_SANDBOX:
        return
    descriptor = SERVICE.methods_by_name[method]
    for node in (three.leader(), next(each for each in three.nodes if not each.leads)):
        for known, unknown in (
            (secret.id, "sb-" + "0" * (len(secret.id) - 3)),
            (secret.name, "secret-wex"),
            (secret.name[:-1], "secret-xe"),
        ):
            for metadata in (MALLORY, ()):
                answers = [
                    call(node, descriptor, request_for(descriptor, reference), metadata)
                    for reference in (known, unknown)
                ]
                texts = [
                    str(each.status if isinstance(each, RemoteError) else each).replace(
                        reference, "X"
                    )
                    for each, reference in zip(answers, (known, unknown), strict=True)
                ]
                assert texts[0] == texts[1]
                assert "NOT_FOUND" in texts[0]


def test_lists_watches_and_request_ids_are_separate(
    three: Cluster, secret: sandbox_pb2.Sandbox
) -> None:
    node = next(each for each in three.nodes if not each.leads)
    for metadata, expected in ((ALICE, [secret.id]), (MALLORY, [])):
        page = node.sandboxes.ListSandboxes(
            sandbox_pb2.ListSandboxesRequest(), timeout=TIMEOUT_S, metadata=metadata
        )
        assert [each.id for each in page.sandboxes] == expected
    # Other tests use this cluster too, so there can be many pages.
    request = sandbox_pb2.ListSandboxesRequest(all_projects=True, page_size=1000)
    everything = []
    while not everything or request.page_token:
        page = node.sandboxes.ListSandboxes(request, timeout=TIMEOUT_S)
        everything += [(each.project, each.id) for each in page.sandboxes]
        request.page_token = page.next_page_token
    assert ("alice", secret.id) in everything
    # The same request id and name, without and with the project of the first request.
    request = sandbox_pb2.CreateSandboxRequest(name="secret-web", request_id="r-1")
    mine = node.sandboxes.CreateSandbox(request, timeout=TIMEOUT_S, metadata=MALLORY)
    again = node.sandboxes.CreateSandbox(request, timeout=TIMEOUT_S, metadata=ALICE)
    assert mine.id != secret.id
    assert again.id == secret.id
    # A watch from before both changes shows only one.
    stream = node.sandboxes.WatchSandboxes(
        sandbox_pb2.WatchSandboxesRequest(revision=1), timeout=TIMEOUT_S, metadata=MALLORY
    )
    next(stream)
    assert {each.id for each in next(stream).sandboxes} == {mine.id}
    stream.cancel()
    node.sandboxes.DeleteSandbox(
        sandbox_pb2.DeleteSandboxRequest(sandbox="secret-web"), timeout=TIMEOUT_S, metadata=MALLORY
    )


def prismctl(node: ControlNode, line: str, **env: str) -> tuple[int, str]:
    """Run a line of arguments; return the exit status and the output."""
    done = run_prismctl(*line.split(), PRISM_API=node.api, **env)
    return done.returncode, done.stdout + done.stderr


def test_prismctl_manages_projects_and_works_in_one(three: Cluster) -> None:
    node = three.nodes[1]
    line = "project create evals --sandboxes 1 --cpu 64 --memory 256Gi --creates-per-second 50"
    assert prismctl(node, line) == (0, "evals\n")
    assert prismctl(node, "--project evals sandbox create web --no-wait")[0] == 0
    assert (
        "1 of 1 sandboxes in use"
        in prismctl(node, "sandbox create db --no-wait", PRISM_PROJECT="evals")[1]
    )
    assert "web" not in prismctl(node, "sandbox ls -o name")[1].split()
    assert prismctl(node, "sandbox ls -o name --project evals") == (0, "web\n")
    assert "evals    web" in prismctl(node, "sandbox ls --all-projects")[1]
    assert "2Gi of 256Gi" in prismctl(node, "project info evals")[1]
    assert "has 1 sandbox: delete it first" in prismctl(node, "project rm evals")[1]
    assert prismctl(node, "project update evals --sandboxes 0 --cpu 0")[0] == 0
    with Prism(node.api, project="evals") as prism:
        assert [each.name for each in prism.sandboxes()] == ["web"]
    assert prismctl(node, "--project evals sandbox rm web")[0] == 0
    assert prismctl(node, "project rm evals") == (0, "evals\n")


def test_a_wrong_project_is_an_error_and_not_an_empty_one(three: Cluster) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        three.nodes[0].sandboxes.ListSandboxes(
            sandbox_pb2.ListSandboxesRequest(), timeout=TIMEOUT_S, metadata=((PROJECT, "evlas"),)
        )
    assert "there is no project 'evlas'" in from_rpc_error(caught.value).message


def test_a_quota_refuses_creates_with_its_numbers(three: Cluster) -> None:
    node = three.nodes[0]
    request = pb.CreateProjectRequest(name="small", quota=pb.Quota(sandboxes=2))
    projects(node).CreateProject(request, timeout=TIMEOUT_S)
    metadata = ((PROJECT, "small"),)
    batch = sandbox_pb2.BatchCreateSandboxesRequest(
        requests=[sandbox_pb2.CreateSandboxRequest(name=f"s{number}") for number in range(3)]
    )
    results = node.sandboxes.BatchCreateSandboxes(
        batch, timeout=TIMEOUT_S, metadata=metadata
    ).results
    assert [each.reason for each in results] == ["", "", "QUOTA_EXCEEDED"]
    assert results[2].message == "project 'small': 2 of 2 sandboxes in use"
    with pytest.raises(grpc.RpcError) as caught:
        projects(node).DeleteProject(pb.DeleteProjectRequest(name="small"), timeout=TIMEOUT_S)
    assert "has 2 sandboxes" in from_rpc_error(caught.value).message
    for name in ("s0", "s1"):
        delete = sandbox_pb2.DeleteSandboxRequest(sandbox=name)
        node.sandboxes.DeleteSandbox(delete, timeout=TIMEOUT_S, metadata=metadata)
    projects(node).UpdateProject(
        pb.UpdateProjectRequest(name="small", quota=pb.Quota(sandboxes=0, creates_per_second=1)),
        timeout=TIMEOUT_S,
    )
    results = node.sandboxes.BatchCreateSandboxes(
        batch, timeout=TIMEOUT_S, metadata=metadata
    ).results
    assert [each.reason for each in results] == ["", *["CREATE_RATE_EXCEEDED"] * 2]
    delete = sandbox_pb2.DeleteSandboxRequest(sandbox="s0")
    node.sandboxes.DeleteSandbox(delete, timeout=TIMEOUT_S, metadata=metadata)
    projects(node).DeleteProject(pb.DeleteProjectRequest(name="small"), timeout=TIMEOUT_S)


def test_creates_wait_for_the_quota_with_its_numbers(three: Cluster) -> None:
    node = next(each for each in three.nodes if not each.leads)
    assert prismctl(node, "project create queue --sandboxes 1")[0] == 0
    create = "--project queue sandbox create --no-wait --wait-for-quota --name"
    assert prismctl(node, f"{create} first") == (0, "first\n")
    process = subprocess.Popen(
        [sys.executable, "-m", "prism_cli", *create.split(), "second"],
        env=environment() | {"PRISM_API": node.api}, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    assert process.stderr is not None
    text = process.stderr.readline()
    assert "waiting for the quota of project queue: sandboxes 1 of 1" in text
    assert prismctl(node, "--project queue sandbox rm first")[0] == 0
    assert process.communicate(timeout=TIMEOUT_S) == ("second\n", "")
    status, text = prismctl(node, f"--timeout 4 {create} third")
    assert (status != 0, "1 of 1 sandboxes in use" in text) == (True, True)
    assert prismctl(node, "--project queue sandbox rm second")[0] == 0
    assert prismctl(node, "project rm queue")[0] == 0


def test_operators_watch_all_projects(three: Cluster, secret: sandbox_pb2.Sandbox) -> None:
    node = three.nodes[0]
    stream = node.sandboxes.WatchSandboxes(
        sandbox_pb2.WatchSandboxesRequest(revision=1, all_projects=True), timeout=TIMEOUT_S
    )
    assert any(secret.id == each.id for response in stream for each in response.sandboxes)
    stream.cancel()
