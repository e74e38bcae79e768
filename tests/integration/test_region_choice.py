"""The cluster chooses the region of a sandbox, and counts quotas over all regions."""

from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from prism.sandbox.v1.sandbox_pb2 import ListSandboxesRequest

from prism_client import AsyncPrism, PrismError
from prism_client.aio.connection import Connection
from prism_client.config import load_config
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.programs import prismctl
from tests.rigs.waiting import until, wait_for


@dataclass
class Regions:
    """us has three control nodes and room for two sandboxes; eu has room for four."""

    us: Cluster
    eu: Cluster
    #: A follower of us takes the calls, so they go through the leader too.
    node: ControlNode

    def run(self, *arguments: str, status: int = 0) -> str:
        done = prismctl(self.node.api, *arguments, status=status)
        return done.stdout + done.stderr

    def wait_for_room(self, *rooms: int) -> None:
        def found() -> tuple[int, ...]:
            return tuple(each.room for each in self.node.call("ListRegions").regions)

        wait_for(f"room for {rooms}", lambda: found() == rooms)


@pytest.fixture
async def regions(tmp_path: Path) -> AsyncIterator[Regions]:
    with Cluster(tmp_path / "us", 3) as us, Cluster(tmp_path / "eu", 1) as eu:
        made = Regions(us, eu, us.followers()[0])
        async with (
            us.run_agents("--runtime=fake", "--slots=2", names=["us-1"]),
            eu.run_agents("--runtime=fake", "--slots=4", names=["eu-1"]),
        ):
            assert made.run("region", "join", "eu", eu.api, "--here", "us") == "eu\n"
            made.wait_for_room(4, 2)
            yield made


async def test_a_full_region_passes_work_on_and_never_twice(regions: Regions) -> None:
    async with AsyncPrism(regions.node.api, region="any") as prism:
        many = await prism.create_many(5)
        assert Counter([(await each.info()).node for each in many]) == {"us-1": 2, "eu-1": 3}
        async with AsyncPrism(regions.node.api, region="us") as other:
            for each in many:  # the id says where it is
                assert (await other.connect(each.id)).name == each.name
        regions.wait_for_room(1, 0)
        anywhere = (("prism-region", "any"),)
        first = regions.node.call("CreateSandbox", anywhere, request_id="once")
        assert first.region == "eu"
        await prism.delete_many(many)
    regions.wait_for_room(3, 2)
    regions.us.leader().kill()
    regions.node = regions.us.followers()[0]
    assert regions.node.call("CreateSandbox", anywhere, request_id="once").id == first.id
    assert regions.run("--region", "e*", "create", "web") == "eu/web\n"
    assert regions.run("create", "eu/job", "-l", "job=1") == "eu/job\n"
    assert regions.run("rm", "--label", "job=1", "--all-regions") == "eu/job\n"
    assert "no region is called asia-*" in regions.run("--region", "asia-*", "create", status=1)

    connection = Connection(load_config(regions.node.api, region="eu"))
    list_all = partial(
        connection.call, lambda stubs: stubs.sandboxes.ListSandboxes, ListSandboxesRequest()
    )

    async def is_direct() -> bool:
        await list_all()
        return connection.address == regions.eu.nodes[0].api

    try:
        await until(is_direct)
        for node in regions.us.running:
            node.kill()
        assert "web" in [each.name for each in (await list_all()).sandboxes]
    finally:
        await connection.close()


async def test_a_project_keeps_to_its_regions_and_to_one_quota(regions: Regions) -> None:
    regions.run("project", "create", "health", "--regions", "e*", "--sandboxes", "2")
    eu = regions.eu.nodes[0]
    wait_for("eu knows the project", lambda: not eu.reason("GetProject", name="health"))
    assert regions.run("--project", "health", "create", "a") == "eu/a\n"
    for refused in (("create", "us/b"), ("volume", "create", "v")):
        assert "this is us: use --region eu" in regions.run(
            "--project", "health", *refused, status=1
        )

    # eu has a default project of its own, which demands nothing.
    regions.run("project", "update", "default", "--isolation", "vm")
    in_eu = (("prism-region", "e*"),)
    passed_on = regions.node.call("CreateSandbox", in_eu, request_id="strong")
    assert passed_on.region == "eu"
    assert passed_on.spec.runtime == "vm"
    weak = regions.run("--region", "e*", "create", "--runtime", "fake", status=2)
    assert "requires the isolation vm" in weak

    regions.run("project", "update", "health", "--regions", "any")
    get = partial(regions.node.call, "GetProject", name="health")
    wait_for("us counts the sandbox", lambda: get().usage_elsewhere.sandboxes == 1)
    async with AsyncPrism(regions.node.api, project="health") as prism:
        assert (await (await prism.create()).info()).node == "us-1"
        with pytest.raises(PrismError, match="2 of 2 sandboxes in use"):
            await prism.create()
    assert "2 of 2; 1 of them in other regions" in regions.run("project", "info", "health")
    assert "Sandboxes" in regions.run("region", "info", "eu")
    assert regions.run("region", "leave") == "us\n"
    assert "1 of 2" in regions.run("project", "info", "health")
    wrong = regions.run("region", "join", "asia", eu.api, "--here", "us", status=1)
    assert "has not joined: it is the region eu already" in wrong
    assert "HERE" not in regions.run("region", "ls")
    for _ in range(2):  # also a region that was removed while it ran
        assert regions.run("region", "join", "eu", eu.api, "--here", "us") == "eu\n"
        assert "no effect in eu" in regions.run("project", "update", "default", "--weight", "2")
        assert regions.run("region", "rm", "eu") == "eu\n"
