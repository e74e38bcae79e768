"""Images and snapshots of projects in a real cluster: two teams, one of them hostile.

`tests/security/tenancy` tries each call with the names of another project.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from prism.image.v1 import image_pb2 as images
from prism.image.v1 import image_pb2_grpc
from prism.node.v1 import node_pb2, node_pb2_grpc
from prism.project.v1 import project_pb2, project_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2 as snapshots
from prism.snapshot.v1 import snapshot_pb2_grpc

from prism_agent.images import skopeo
from prism_common.rpc.status import from_rpc_error
from prism_daemon.caller import Role
from tests.image_builder import busybox_image
from tests.integration import harness
from tests.integration.agent.conftest import running, why_no_sandboxes
from tests.integration.agent.process import AgentProcess
from tests.integration.control.tokens import bearer, create
from tests.registry import Registry

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.usefixtures("registry"),  # before the agents start, which read its settings
    pytest.mark.skipif(
        os.geteuid() != 0 or bool(why_no_sandboxes() or skopeo.problem()),
        reason="needs sandboxes with disks, and skopeo",
    ),
]
TIMEOUT_S = 60.0
#: An image that only the team blue has, because it was imported. Nothing listens on port 9.
APP, UNKNOWN_APP = "127.0.0.1:9/blue/app:1", "127.0.0.1:9/blue/apq:1"


@dataclass(frozen=True)
class Team:
    """The calls of one project's administrator."""

    node: harness.ControlNode
    secret: str

    def call(self, stub: Any, method: str, request: Any) -> Any:
        """Return the response, or all responses of a stream."""
        answer = getattr(stub(self.node.channel), method)(
            request, timeout=TIMEOUT_S, metadata=bearer(self.secret)
        )
        return answer if isinstance(answer, Message) else list(answer)

    def image(self, method: str, request: Any) -> Any:
        return self.call(image_pb2_grpc.ImageServiceStub, method, request)

    def snapshot(self, method: str, request: Any) -> Any:
        return self.call(snapshot_pb2_grpc.SnapshotServiceStub, method, request)

    def create(self, name: str, image: str) -> sandbox_pb2.Sandbox:
        """Create a sandbox, and wait until it is ready."""
        spec, ready = sandbox_pb2.SandboxSpec(image=image), sandbox_pb2.WAIT_UNTIL_READY
        request = sandbox_pb2.CreateSandboxRequest(name=name, spec=spec, wait_until=ready)
        return self.call(sandbox_pb2_grpc.SandboxServiceStub, "CreateSandbox", request)

    def references(self) -> list[str]:
        found = self.image("ListImages", images.ListImagesRequest()).images
        return sorted(name for image in found for name in image.references)

    def import_image(self, layout: Path, reference: str, *, shared: bool = False) -> images.Image:
        """Import an OCI layout."""
        archive = layout.with_suffix(".tar")
        subprocess.run(["tar", "-cf", archive, "-C", layout, "."], check=True)
        data = archive.read_bytes()
        parts = [images.ImportImageRequest(image=reference, data=data, shared=shared)]
        response = self.image("ImportImage", iter(parts))
        assert not response.failures
        return response.images[0]


@dataclass(frozen=True)
class Teams:
    red: Team
    blue: Team
    operator: Team
    #: The image `APP` of blue, and a snapshot of a sandbox that was made from it.
    image: images.Image
    snapshot: snapshots.Snapshot


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def teams(
    cluster: harness.Cluster, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Teams]:
    control, directory = cluster.nodes[0], tmp_path_factory.mktemp("agent")
    first = create(control, "operator", Role.OPERATOR)
    projects = project_pb2_grpc.ProjectServiceStub(control.channel)
    made = []
    for name in ("red", "blue"):
        request = project_pb2.CreateProjectRequest(name=name)
        projects.CreateProject(request, timeout=TIMEOUT_S, metadata=bearer(first))
        made.append(Team(control, create(control, name, Role.ADMIN, first, name)))
    red, blue = made
    agent = AgentProcess(directory / "data", control.api, "--runtime=namespaces")
    async with running(agent):
        image = blue.import_image(busybox_image(directory / "layout", command=["blue"]), APP)
        sandbox = blue.create("web", APP)
        saved = blue.snapshot(
            "CreateSnapshot", snapshots.CreateSnapshotRequest(sandbox="web", name="saved")
        )
        assert (saved.name, saved.image, saved.spec.image) == ("saved", APP, "snapshot://saved")
        assert sandbox.spec.image == APP
        yield Teams(red, blue, Team(control, first), image, saved)


def outcome(call: Any, *arguments: Any) -> str:
    """Return the response or the error of a call as text."""
    try:
        return str(call(*arguments))
    except grpc.RpcError as error:
        return str(from_rpc_error(error).status)


async def test_other_projects_do_not_see_the_images_or_start_sandboxes_from_them(
    teams: Teams,
) -> None:
    def is_on_the_node(team: Team) -> bool:
        found = team.call(node_pb2_grpc.NodeServiceStub, "ListNodes", node_pb2.ListNodesRequest())
        return "snapshot://saved" in found.nodes[0].images

    def answer(image: str) -> str:
        with pytest.raises(grpc.RpcError) as caught:
            teams.red.create("thief", image)
        request = sandbox_pb2.DeleteSandboxRequest(sandbox="thief", wait=True)
        teams.red.call(sandbox_pb2_grpc.SandboxServiceStub, "DeleteSandbox", request)
        return from_rpc_error(caught.value).message.replace(image.removeprefix("snapshot://"), "X")

    harness.wait_for("the node reports its images", lambda: is_on_the_node(teams.blue))
    assert teams.blue.references() == [APP]
    for team in (teams.red, teams.operator):
        assert (team.references(), is_on_the_node(team)) == ([], False)
        assert not team.snapshot("ListSnapshots", snapshots.ListSnapshotsRequest()).snapshots
    assert answer(APP) == answer(UNKNOWN_APP)
    assert answer(teams.image.digest) == answer(f"sha256:{'0' * 64}")
    assert answer("snapshot://saved") == answer("snapshot://sawed")


async def test_no_reference_reaches_into_another_project(teams: Teams) -> None:
    """These are the names that control nodes, agents and the storage use among each other."""
    for revision in range(1, 12):
        for name in (f"blue.{revision}//{APP}", f"snapshot://blue.{revision}/saved"):
            assert outcome(teams.red.create, "thief", name).startswith("code: 3\n")  # invalid
        inside = f"blue.{revision}.project.invalid/127.0.0.1__9/blue/app:1"
        for team in (teams.red, teams.operator):
            for method in ("GetImage", "PullImage"):
                request = getattr(images, f"{method}Request")(image=inside)
                assert "there is no registry" in outcome(team.image, method, request)


async def test_same_names_in_two_projects_do_not_affect_each_other(
    teams: Teams, tmp_path: Path
) -> None:
    own = teams.red.import_image(busybox_image(tmp_path / "layout", command=["red"]), APP)
    assert own.references == [APP]
    assert own.digest != teams.image.digest
    teams.red.create("web", APP)
    commit = images.CommitSandboxRequest(sandbox="web", image=APP)
    assert teams.red.image("CommitSandbox", commit).references == [APP]
    save = snapshots.CreateSnapshotRequest(sandbox="web", name="saved")
    assert teams.red.snapshot("CreateSnapshot", save).id != teams.snapshot.id
    unnamed = snapshots.CreateSnapshotRequest(sandbox="web")
    made = teams.red.snapshot("CreateSnapshot", unnamed).name
    assert made.startswith("snap-")
    teams.red.create("copy", "snapshot://saved")
    # As `prismctl sandbox fork` does: the snapshot is for one new sandbox.
    fork = snapshots.CreateSnapshotRequest(sandbox="web", ttl=Duration(seconds=60), uses=1)
    teams.red.create("fork", teams.red.snapshot("CreateSnapshot", fork).spec.image)
    for name in ("saved", made):
        teams.red.snapshot("DeleteSnapshot", snapshots.DeleteSnapshotRequest(name=name))
    teams.red.image("RemoveImage", images.RemoveImageRequest(image=APP, reference_only=True))
    assert teams.red.references() == []
    found = teams.blue.image("GetImage", images.GetImageRequest(image=APP))
    assert found.digest == teams.image.digest
    kept = teams.blue.snapshot("GetSnapshot", snapshots.GetSnapshotRequest(name="saved"))
    assert kept.id == teams.snapshot.id
    teams.blue.create("copy", "snapshot://saved")


async def test_each_project_pulls_for_itself_and_removes_only_its_own(
    teams: Teams, registry: Registry, tmp_path: Path
) -> None:
    reference = registry.push(busybox_image(tmp_path / "layout"), "projects/both:1")
    pulled = [
        team.image("PullImage", images.PullImageRequest(image=reference))[-1].image
        for team in (teams.red, teams.blue)
    ]
    assert pulled[0].digest == pulled[1].digest
    assert [list(image.references) for image in pulled] == [[reference]] * 2
    for name in (reference, pulled[0].digest):
        teams.red.image("RemoveImage", images.RemoveImageRequest(image=name))
        assert reference not in teams.red.references()
        assert reference in teams.blue.references()
        teams.red.image("PullImage", images.PullImageRequest(image=reference))


async def test_all_projects_use_a_shared_image_and_only_operators_change_it(
    teams: Teams, tmp_path: Path
) -> None:
    layout, name = busybox_image(tmp_path / "layout", command=["shared"]), "127.0.0.1:9/base:1"
    assert "PERMISSION_DENIED" in outcome(lambda: teams.red.import_image(layout, name, shared=True))
    image = teams.operator.import_image(layout, name, shared=True)
    assert image.references == image.shared_references == [name]
    for team in (teams.red, teams.operator):
        assert name in team.references()
        team.create("from-shared", name)
        request = images.RemoveImageRequest(image=name)
        (refusal,) = team.image("RemoveImage", request).failures
        assert refusal.reason == "IMAGE_SHARED"
    # An image of its own hides the shared one, only for this project.
    own = teams.red.import_image(busybox_image(tmp_path / "own", command=["own"]), name)
    get = images.GetImageRequest(image=name)
    assert teams.red.image("GetImage", get).digest == own.digest
    assert teams.blue.image("GetImage", get).digest == image.digest
    remove = images.RemoveImageRequest(image=name, shared=True, reference_only=True)
    assert "PERMISSION_DENIED" in outcome(teams.blue.image, "RemoveImage", remove)
    assert teams.operator.image("RemoveImage", remove).node_names
    assert name not in teams.blue.references()


async def test_quotas_of_images_and_snapshots(
    teams: Teams, registry: Registry, tmp_path: Path
) -> None:
    stub, boss = project_pb2_grpc.ProjectServiceStub, teams.operator
    quota = project_pb2.Quota(images=1, snapshots=1)
    boss.call(stub, "CreateProject", project_pb2.CreateProjectRequest(name="green", quota=quota))
    green = Team(boss.node, create(boss.node, "green", Role.ADMIN, boss.secret, "green"))
    layouts = [busybox_image(tmp_path / name, command=[name]) for name in ("one", "two")]
    own, other = "127.0.0.1:9/green/app:1", "127.0.0.1:9/green/app:2"
    green.import_image(layouts[0], own)
    green.import_image(layouts[1], own)  # takes the place of the first one
    pulled = registry.push(layouts[0], "projects/green:1")
    full = "1 of 1 images in use"
    for call in (
        lambda: green.import_image(layouts[0], other),
        lambda: green.image("PullImage", images.PullImageRequest(image=pulled)),
        lambda: green.create("of-other", pulled),
    ):
        answer = outcome(call)
        assert full in answer
        assert "QUOTA_EXCEEDED" in answer
    green.create("web", own)
    commit = images.CommitSandboxRequest(sandbox="web", image=other)
    assert full in outcome(green.image, "CommitSandbox", commit)
    green.snapshot("CreateSnapshot", snapshots.CreateSnapshotRequest(sandbox="web", name="first"))
    second = snapshots.CreateSnapshotRequest(sandbox="web", name="second")
    assert "1 of 1 snapshots in use" in outcome(green.snapshot, "CreateSnapshot", second)
    usage = green.call(stub, "GetProject", project_pb2.GetProjectRequest()).usage
    assert (usage.images, usage.snapshots) == (1, 1)
    assert min(usage.image_bytes, usage.snapshot_bytes) > 0
    # There is room for more, but not for this much.
    quota = project_pb2.Quota(
        images=0, image_bytes=usage.image_bytes + 1000,
        snapshots=0, snapshot_bytes=usage.snapshot_bytes + 1000,
    )  # fmt: skip
    boss.call(stub, "UpdateProject", project_pb2.UpdateProjectRequest(name="green", quota=quota))
    for answer in (
        outcome(green.image, "CommitSandbox", commit),
        outcome(green.snapshot, "CreateSnapshot", second),
    ):
        assert "the quota of the project for" in answer
        assert "QUOTA_EXCEEDED" in answer
    assert green.references() == [own]
