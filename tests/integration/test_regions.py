"""Two clusters work together as regions, and each alone."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from prism_client import AsyncPrism, NotFoundError, PrismError
from prism_daemon_base.caller import Role
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS, ControlNode
from tests.rigs.gateway import run_gateway
from tests.rigs.programs import prismctl
from tests.rigs.tokens import bearer, create, failure
from tests.rigs.waiting import until_result, wait_for


async def test_one_address_serves_all_regions(tmp_path: Path) -> None:
    with Cluster(tmp_path / "east", 1) as one, Cluster(tmp_path / "west", 3) as three:
        east = one.control
        west = three.control
        addresses = [node.api for node in three.nodes]
        async with three.run_agents("--on-exit=delete", names=["w1"]):
            root, west_root = (create(node, "root", Role.OPERATOR) for node in (east, west))
            # A node that has not heard of the first token lets everybody in.
            wait_for("all need tokens", lambda: all(map(failure, three.nodes)))
            join = {"name": "west", "api_addresses": addresses, "token": west_root, "here": "east"}
            east.call("JoinRegion", bearer(root), **join)
            user = create(east, "user", Role.USER, root)
            wait_for("west knows the token", lambda: not failure(west, user))
            await check_calls_through(east, user)

            east.call("RevokeToken", bearer(root), token="user")
            wait_for("west refuses the token", lambda: failure(west, user) == "UNAUTHENTICATED")
            east.kill()
            async with AsyncPrism(west.api, token=west_root) as prism, prism.create() as sandbox:
                assert (await sandbox.exec("echo alone")).stdout == "alone\n"

        def problems() -> dict[str, bool]:
            regions = west.call("ListRegions", bearer(west_root)).regions
            return {each.name: bool(each.problem) for each in regions}

        wait_for("east is silent", lambda: problems() == {"east": True, "west": False})
        west.call("DeleteRegion", bearer(west_root), name="east")
        assert problems() == {"west": False}


@needs.root
async def test_a_snapshot_of_one_region_starts_in_another(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path / "east", agents=["e1"]) as east,
        Cluster(tmp_path / "west", agents=["w1"]) as west,
    ):
        east.control.call("JoinRegion", name="west", api_addresses=[west.api], here="east")
        async with east.prism.create() as sandbox:
            await sandbox.files.write("/version", "saved")
            await sandbox.snapshot("ready")
        async with (
            AsyncPrism(east.api, region="west") as prism,
            prism.create(snapshot="ready") as copy,
        ):
            assert (await copy.info()).node == "w1"
            assert await copy.files.read("/version") == "saved"


def test_tokens_work_in_both_regions_when_the_join_returns(tmp_path: Path) -> None:
    # West cannot call east at this address, so it has only what the join has brought.
    with (
        Cluster(tmp_path / "east", 1, "--region-api=127.0.0.1:9") as one,
        Cluster(tmp_path / "west", 1) as other,
    ):
        east = one.nodes[0]
        west = other.nodes[0]
        root, west_root = (create(node, "root", Role.OPERATOR) for node in (east, west))
        join = {"name": "west", "api_addresses": [east.api], "token": root, "here": "east"}
        with pytest.raises(PrismError, match="it is the same cluster"):
            east.call("JoinRegion", bearer(root), **join)
        join |= {"api_addresses": [west.api], "token": west_root}
        east.call("JoinRegion", bearer(root), **join)
        assert failure(west, root) == ""
        assert failure(east, west_root) == ""


async def check_calls_through(node: ControlNode, token: str) -> None:
    east = node.api
    async with (
        AsyncPrism(east, token=token, region="west") as prism,
        prism.create(name="web") as sandbox,
        AsyncPrism(east, token=token) as here,
    ):
        assert (await sandbox.exec("echo done")).stdout == "done\n"
        assert await here.sandboxes() == []
        await (await here.connect("west/web")).files.write("a.txt", "text")
        assert await sandbox.files.read("a.txt") == "text"
        assert (await (await here.connect("west/web")).connections()).connections == ()
        await sandbox.stop()  # an agent without root cannot copy a running one
        (made,) = node.call("ForkSandbox", bearer(token), sandbox="west/web").sandboxes
        assert made.region == "west"
        async with await prism.connect(made.id) as fork:
            await until_result(fork.info, lambda info: info.state == "READY")
            assert await fork.files.read("a.txt") == "text"
    async with AsyncPrism(east, token=token, region="*") as prism, prism.create() as sandbox:
        assert (await sandbox.info()).node == "w1"  # east has no node
    async with AsyncPrism(east, token=token, region="north") as prism:
        with pytest.raises(NotFoundError, match="there is no region 'north'"):
            await prism.sandboxes()


@pytest.fixture
def regions(tmp_path: Path) -> Iterator[tuple[ControlNode, ControlNode]]:
    """The control nodes of east and west, which need no tokens and have no nodes."""
    with Cluster(tmp_path / "east", 1) as east, Cluster(tmp_path / "west", 1) as west:
        east.nodes[0].call(
            "JoinRegion", name="west", api_addresses=[west.nodes[0].api], here="east"
        )
        yield east.nodes[0], west.nodes[0]


def test_http_clients_and_commands_name_the_region(
    regions: tuple[ControlNode, ControlNode],
) -> None:
    east, _ = regions
    for name in ("west/a", "west/b", "b"):
        prismctl(east.api, "create", "--no-wait", name)
    mixed = prismctl(east.api, "rm", "west/a", "b", status=2)
    assert "all sandboxes must be in the same region" in mixed.stderr
    prismctl(east.api, "rm", "--no-wait", "west/a")
    with run_gateway(east.api) as gateway:
        headers = {"Prism-Region": "west"}
        found = gateway.request("GET", "/v1/sandboxes", headers=headers).json["sandboxes"]
        assert [each["name"] for each in found if "DELET" not in each["state"]] == ["b"]
        assert len(gateway.request("GET", "/v1/sandboxes").json["sandboxes"]) == 1


def test_no_call_gets_round_the_rules_of_regions(regions: tuple[ControlNode, ControlNode]) -> None:
    east, west = regions

    def create_many(*ids: str, spread: str = "") -> Any:
        requests = [{"request_id": each} for each in ids]
        return east.call("BatchCreateSandboxes", requests=requests, spread=spread).results

    with pytest.raises(PrismError, match="no sandbox 'east/west/web'"):  # it is passed on once
        east.call("GetSandbox", sandbox="west/east/west/web")
    create_many("old")
    east.call("UpdateProject", name="default", regions="west")
    with pytest.raises(PrismError, match="must stay in the regions west"):
        create_many("old", "new", spread="node")
    with pytest.raises(PrismError, match="must stay in the regions west"):
        east.call("ForkSandbox", sandbox="web")
    with pytest.raises(PrismError, match="must stay in the regions west"):
        east.call("Login", registry="localhost:1", username="u", password="p")

    long_id = "x" * 100_000
    assert create_many(long_id)[0].reason == "INVALID_ARGUMENT"
    stored = (each for each in east.data.rglob("*") if each.is_file())
    assert not any(long_id.encode() in each.read_bytes() for each in stored)

    group = create_many("first", "second", spread="node")
    east.call("UpdateProject", name="default", regions="any")
    assert create_many("second")[0].sandbox.id == group[1].sandbox.id
    create(east, "root", Role.OPERATOR)
    wait_for("west needs tokens too", lambda: failure(west) == "UNAUTHENTICATED")


def test_every_control_node_warns_of_a_lost_member_and_of_a_silent_region(tmp_path: Path) -> None:
    with Cluster(tmp_path / "east", 3) as east, Cluster(tmp_path / "west", 1) as west:
        leader = east.leader()
        (asked, lost) = east.followers()
        leader.call("JoinRegion", name="west", api_addresses=[west.nodes[0].api], here="east")
        assert "Warning" not in prismctl(asked.api, "info").stdout
        lost.kill()
        west.nodes[0].kill()
        wanted = (
            f"unreachable: {lost.name}; 0 more control nodes can fail",
            "region west is unreachable",
        )

        def warns(node: ControlNode) -> bool:
            return all(each in "\n".join(node.cluster().warnings) for each in wanted)

        wait_for("the warnings", lambda: warns(leader) and warns(asked))


def test_join_with_an_unknown_authority_says_what_is_wrong(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "east", 1, OWN_TLS) as first,
        Cluster(tmp_path / "west", 1, OWN_TLS) as second,
        Cluster(tmp_path / "plain", 1) as third,
    ):
        east = first.nodes[0]
        west = second.nodes[0]
        plain = third.nodes[0]
        for here, there, token, text in (
            (east, west, "", "add `--token` with all that"),
            (east, west, east.token, "belongs to another cluster than the token"),
            (east, plain, west.token, "does not use TLS"),
            (plain, west, west.token, "the other cluster uses TLS, and this one does not"),
            (plain, west, "", "or only one of the clusters uses TLS"),
        ):
            join = ("region", "join", "other", there.api, "--here=this", f"--token={token}")
            refused = prismctl(here.api, *join, status=1).stderr
            assert text in refused
