"""Projects and quotas on real control nodes. `tests/security/tenancy` attacks every method."""

import re
import subprocess
import sys

import pytest

from prism_client import Prism
from prism_contract.errors import PrismError
from prism_daemon_base.caller import PROJECT
from tests.rigs.cluster import Cluster
from tests.rigs.programs import environment, prismctl
from tests.rigs.waiting import WAIT_S, ExpiredWaitError

ALICE = ((PROJECT, "alice"),)
MALLORY = ((PROJECT, "mallory"),)


def test_names_lists_watches_and_request_ids_of_projects_are_separate(three: Cluster) -> None:
    node = three.followers()[0]
    with pytest.raises(PrismError, match="there is no project 'alice'"):
        node.call("ListSandboxes", ALICE)
    for name in ("alice", "mallory"):
        node.call("CreateProject", name=name)
    revision = node.call("ListSandboxes", ALICE).revision
    secret = node.call("CreateSandbox", ALICE, name="secret-web", request_id="r-1")
    assert not node.call("ListSandboxes", MALLORY).sandboxes
    mine = node.call("CreateSandbox", MALLORY, name="secret-web", request_id="r-1")
    assert mine.id != secret.id
    assert node.call("CreateSandbox", ALICE, name="secret-web", request_id="r-1").id == secret.id
    listed = node.call("ListSandboxes", all_projects=True, name_part="secret-web").sandboxes
    assert [each.project for each in listed] == ["alice", "mallory"]
    for all_projects, first in ((False, mine), (True, secret)):
        metadata = () if all_projects else MALLORY
        watch = node.call("WatchSandboxes", metadata, revision=revision, all_projects=all_projects)
        assert next(row.id for each in watch for row in each.sandboxes if row.project) == first.id
        watch.cancel()


def test_prismctl_manages_projects_and_works_in_one(three: Cluster) -> None:
    line = "project create evals --sandboxes 1 --cpu 64 --memory 256Gi --creates-per-second 50"
    assert three.run(line) == "evals\n"
    three.run("--project evals sandbox create web --no-wait")
    create = ("sandbox", "create", "db", "--no-wait")
    refused = prismctl(three.control.api, *create, status=1, PRISM_PROJECT="evals")
    assert "1 of 1 sandboxes in use" in refused.stderr
    assert "web" not in three.run("sandbox ls -o name").split()
    assert three.run("sandbox ls -o name --project evals") == "web\n"
    assert re.search("evals +web", three.run("sandbox ls --all-projects"))
    assert "2Gi of 256Gi" in three.run("project info evals")
    assert "has 1 sandbox: delete it first" in three.run("project rm evals", status=1)
    three.run("project update evals --sandboxes 0 --cpu 0")
    with Prism(three.control.api, project="evals") as prism:
        assert [each.name for each in prism.sandboxes()] == ["web"]
    three.run("--project evals sandbox rm web")
    assert three.run("project rm evals") == "evals\n"


def test_quota_and_rate_refuse_single_creates_of_a_batch(three: Cluster) -> None:
    node = three.nodes[0]
    small = ((PROJECT, "small"),)
    node.call("CreateProject", name="small", quota={"sandboxes": 2})
    results = node.call("BatchCreateSandboxes", small, requests=[{}] * 3).results
    assert [each.reason for each in results] == ["", "", "QUOTA_EXCEEDED"]
    assert results[2].message == "project 'small': 2 of 2 sandboxes in use"
    node.call("UpdateProject", name="small", quota={"sandboxes": 0, "creates_per_second": 1})
    results = node.call("BatchCreateSandboxes", small, requests=[{}] * 3).results
    assert [each.reason for each in results] == ["", *["CREATE_RATE_EXCEEDED"] * 2]


def test_creates_wait_for_the_quota_with_its_numbers(three: Cluster, slack: int) -> None:
    node = three.control
    project = f"queue{slack}"
    node.call("CreateProject", name=project, quota={"sandboxes": 1})
    create = f"--project {project} sandbox create --no-wait --wait-for-quota --name"
    assert three.run(f"{create} first") == "first\n"
    with subprocess.Popen(
        [sys.executable, "-m", "prism_cli", *create.split(), "second"],
        env=environment() | {"PRISM_API": node.api},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        text = process.stderr.readline()
        node.call("DeleteSandbox", ((PROJECT, project),), sandbox="first")
        assert f"waiting for the quota of project {project}: sandboxes 1 of 1" in text
        assert process.communicate(timeout=WAIT_S) == ("second\n", "")
    text = three.run(f"--request-timeout {2 * slack} {create} third", status=1)
    if "gave no answer" in text:  # the server answers only a moment before the deadline
        raise ExpiredWaitError(text)
    assert "1 of 1 sandboxes in use" in text
