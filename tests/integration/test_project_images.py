"""Images and snapshots of projects in a real cluster: two teams, one of them hostile.

`tests/security/tenancy` tries each call with the names of another project.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio
from google.protobuf.message import Message
from prism.image.v1 import image_pb2 as images
from prism.image.v1 import image_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2 as snapshots

from prism_contract.rpc.status import RemoteError, from_rpc_error
from prism_daemon_base.caller import Role
from tests import needs
from tests.integration.quota_refusals import REFUSALS, refusing_at_once
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED, ControlNode
from tests.rigs.image_builder import busybox_image
from tests.rigs.programs import run_program
from tests.rigs.registry import Registry
from tests.rigs.tokens import bearer, create
from tests.rigs.waiting import wait_for

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.usefixtures("registry"),  # before the agents start, which read its settings
    needs.sandboxes,
]
#: An image that only the team blue has, because it was imported. Nothing listens on port 9.
APP = "127.0.0.1:9/blue/app:1"
#: A name of the same length, which no team has.
UNKNOWN_APP = "127.0.0.1:9/blue/apq:1"


@dataclass(frozen=True)
class Team:
    """The calls of one project's administrator."""

    node: ControlNode
    secret: str

    def call(self, method: str, **fields: Any) -> Any:
        """Return the response, or all responses of a stream."""
        answer = self.node.call(method, bearer(self.secret), **fields)
        return answer if isinstance(answer, Message) else list(answer)

    def create(self, name: str, image: str) -> sandbox_pb2.Sandbox:
        """Create a sandbox, and wait until it is ready."""
        ready = sandbox_pb2.WAIT_UNTIL_READY
        return self.call("CreateSandbox", name=name, spec={"image": image}, wait_until=ready)

    def references(self) -> list[str]:
        return sorted(name for image in self.call("ListImages").images for name in image.references)

    def import_image(self, layout: Path, reference: str, *, shared: bool = False) -> images.Image:
        """Import an OCI layout."""
        archive = layout.with_suffix(".tar")
        run_program("tar", "-cf", archive, "-C", layout, ".")
        data = archive.read_bytes()
        parts = [images.ImportImageRequest(image=reference, data=data, shared=shared)]
        stub = image_pb2_grpc.ImageServiceStub(self.node.channel)
        response = stub.ImportImage(iter(parts), timeout=60, metadata=bearer(self.secret))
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
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster that needs tokens. It has no node yet."""
    async with Cluster(tmp_path_factory.mktemp("cluster"), 1, CLOSED, prelude=REFUSALS) as made:
        yield made


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def teams(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Teams]:
    control = cluster.nodes[0]
    directory = tmp_path_factory.mktemp("image")
    first = create(control, "operator", Role.OPERATOR)
    made = []
    for name in ("red", "blue"):
        control.call("CreateProject", bearer(first), name=name)
        made.append(Team(control, create(control, name, Role.ADMIN, first, name)))
    red, blue = made
    layout = busybox_image(directory / "layout", command=["blue"])
    assert "no node is READY" in refusal(blue.import_image, layout, APP)
    async with cluster.run_agents(names=["one"]):
        image = blue.import_image(layout, APP)
        sandbox = blue.create("web", APP)
        saved = blue.call("CreateSnapshot", sandbox="web", name="saved")
        assert saved.name == "saved"
        assert saved.image == APP
        assert saved.spec.image == "snapshot://saved"
        assert sandbox.spec.image == APP
        yield Teams(red, blue, Team(control, first), image, saved)


def refusal(call: Callable[..., object], /, *arguments: Any, **fields: Any) -> str:
    """Return the reason and the message with which a call fails."""
    with pytest.raises((grpc.RpcError, RemoteError)) as caught:
        call(*arguments, **fields)
    error = caught.value if isinstance(caught.value, RemoteError) else from_rpc_error(caught.value)
    return f"{error.reason}: {error.message}"


async def test_other_projects_do_not_see_the_images_or_start_sandboxes_from_them(
    teams: Teams,
) -> None:
    def is_on_the_node(team: Team) -> bool:
        return "snapshot://saved" in team.call("ListNodes").nodes[0].images

    def answer(image: str) -> str:
        text = refusal(teams.red.create, "thief", image)
        if not text.startswith("NO_SUITABLE_NODE"):  # a node without root fetches no snapshots
            teams.red.call("DeleteSandbox", sandbox="thief", wait=True)
        return text.replace(image.removeprefix("snapshot://"), "X")

    wait_for("the node reports its images", lambda: is_on_the_node(teams.blue))
    assert teams.blue.references() == [APP]
    for team in (teams.red, teams.operator):
        assert team.references() == []
        assert not is_on_the_node(team)
        assert not team.call("ListSnapshots").snapshots
    assert answer(APP) == answer(UNKNOWN_APP)
    assert answer(teams.image.digest) == answer(f"sha256:{'0' * 64}")
    assert answer("snapshot://saved") == answer("snapshot://sawed")


async def test_no_reference_reaches_into_another_project(teams: Teams) -> None:
    """These are the names that control nodes and agents use among each other."""
    for revision in range(1, 12):
        for name in (f"blue.{revision}//{APP}", f"snapshot://blue.{revision}/saved"):
            assert refusal(teams.red.create, "thief", name).startswith("INVALID_ARGUMENT")


async def test_same_names_in_two_projects_do_not_affect_each_other(
    teams: Teams, tmp_path: Path
) -> None:
    own = teams.red.import_image(busybox_image(tmp_path / "layout", command=["red"]), APP)
    assert own.references == [APP]
    assert own.digest != teams.image.digest
    teams.red.create("web", APP)
    assert teams.red.call("CommitSandbox", sandbox="web", image=APP).references == [APP]
    assert teams.red.call("CreateSnapshot", sandbox="web", name="saved").id != teams.snapshot.id
    made = teams.red.call("CreateSnapshot", sandbox="web").name
    assert made.startswith("snap-")
    teams.red.create("copy", "snapshot://saved")
    teams.red.call("ForkSandbox", sandbox="web", name="fork")
    for name in ("saved", made):
        teams.red.call("DeleteSnapshot", name=name)
    teams.red.call("DeleteImage", image=APP)
    assert teams.red.references() == []
    found = teams.blue.call("GetImage", image=APP)
    assert found.digest == teams.image.digest
    kept = teams.blue.call("GetSnapshot", name="saved")
    assert kept.id == teams.snapshot.id
    teams.blue.create("copy", "snapshot://saved")


async def test_each_project_pulls_for_itself_and_removes_only_its_own(
    teams: Teams, registry: Registry, tmp_path: Path
) -> None:
    reference = registry.push(busybox_image(tmp_path / "layout"), "projects/both:1")
    pulled = [team.call("PullImage", image=reference)[-1].image for team in (teams.red, teams.blue)]
    assert pulled[0].digest == pulled[1].digest
    assert [list(image.references) for image in pulled] == [[reference]] * 2
    for name in (reference, pulled[0].digest):
        teams.red.call("DeleteImage", image=name)
        assert reference not in teams.red.references()
        assert reference in teams.blue.references()
        teams.red.call("PullImage", image=reference)


async def test_all_projects_use_a_shared_image_and_only_operators_change_it(
    teams: Teams, tmp_path: Path
) -> None:
    layout = busybox_image(tmp_path / "layout", command=["shared"])
    name = "127.0.0.1:9/base:1"
    assert "PERMISSION_DENIED" in refusal(teams.red.import_image, layout, name, shared=True)
    image = teams.operator.import_image(layout, name, shared=True)
    assert image.references == image.shared_references == [name]
    for team in (teams.red, teams.operator):
        assert name in team.references()
        team.create("from-shared", name)
        assert "IMAGE_SHARED" in refusal(team.call, "DeleteImage", image=name)
    # An image of its own hides the shared one, only for this project.
    own = teams.red.import_image(busybox_image(tmp_path / "own", command=["own"]), name)
    assert teams.red.call("GetImage", image=name).digest == own.digest
    assert teams.blue.call("GetImage", image=name).digest == image.digest
    remove = {"image": name, "shared": True}
    assert "PERMISSION_DENIED" in refusal(teams.blue.call, "DeleteImage", **remove)
    assert teams.operator.call("DeleteImage", **remove).node_names
    assert name not in teams.blue.references()


async def test_quotas_of_images_and_snapshots(
    teams: Teams, registry: Registry, tmp_path: Path
) -> None:
    boss = teams.operator
    boss.call("CreateProject", name="green", quota={"images": 1, "snapshots": 1})
    green = Team(boss.node, create(boss.node, "green", Role.ADMIN, boss.secret, "green"))
    layouts = [busybox_image(tmp_path / name, command=[name]) for name in ("one", "two")]
    own = "127.0.0.1:9/green/app:1"
    other = "127.0.0.1:9/green/app:2"
    green.import_image(layouts[0], own)
    green.import_image(layouts[1], own)  # takes the place of the first one
    pulled = registry.push(layouts[0], "projects/green:1")
    green.create("web", own)
    green.call("CreateSnapshot", sandbox="web", name="first")
    commit = partial(green.call, "CommitSandbox", sandbox="web", image=other)
    save = partial(green.call, "CreateSnapshot", sandbox="web", name="second")
    with refusing_at_once(boss.node):
        answers = (
            refusal(green.import_image, layouts[0], other),
            refusal(green.call, "PullImage", image=pulled),
            refusal(green.create, "of-other", pulled),
            refusal(commit),
            refusal(save),
        )
    for answer in answers:
        assert re.search("1 of 1 (images|snapshots) in use", answer)
    usage = green.call("GetProject").usage
    assert usage.images == 1
    assert usage.snapshots == 1
    # There is room for more, but not for this much.
    sizes = {"image_bytes": usage.image_bytes + 1000, "snapshot_bytes": usage.snapshot_bytes + 1000}
    boss.call("UpdateProject", name="green", quota={"images": 0, "snapshots": 0, **sizes})
    save()  # nothing has changed, so it counts nothing
    assert green.call("GetProject").usage.snapshot_bytes == usage.snapshot_bytes
    green.create("other-web", own)
    for call in (commit, partial(green.call, "CreateSnapshot", sandbox="other-web")):
        with refusing_at_once(boss.node):
            assert re.match("QUOTA_EXCEEDED: .*the quota of the project for", refusal(call))
    assert green.references() == [own]
    # Only the inventory of its node has a pulled image.
    boss.call("UpdateProject", name="green", quota={"images": 2, "image_bytes": 0})
    green.call("PullImage", image=pulled)
    assert green.call("GetProject").usage.image_bytes > 1.9 * usage.image_bytes
    with refusing_at_once(boss.node):
        assert "2 of 2 images in use" in refusal(commit)
    green.call("DeleteImage", image=pulled)
    commit()
