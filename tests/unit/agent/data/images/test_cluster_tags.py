"""A name goes to its registry only after the leader has said that no region has such an image."""

import contextlib
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from prism_agent.data.images.store import ImageStore
from prism_agent.data.replicas.cluster_images import ClusterImages
from prism_agent.sandboxes.pull import despite_outages
from prism_contract.errors import (
    NodeUnreachableError,
    NoLeaderError,
    NotFoundError,
    NotLeaderError,
    PermissionDeniedError,
    PrismError,
    WrongStateError,
)
from tests.unit.agent.data.images.nodes import LOCAL, OtherNode, run_node


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("prism_agent.data.replicas.cluster_images._RETRY_S", 0.0)
    monkeypatch.setattr("prism_agent.sandboxes.pull._RETRY_S", 0.0)


async def test_only_a_node_without_a_control_plane_pulls_without_a_session(
    store: ImageStore,
) -> None:
    registries = Mock(find=lambda _: None, pull=AsyncMock())
    with contextlib.closing(ClusterImages(registries, store, "n", str)) as cluster:
        with pytest.raises(NodeUnreachableError, match="no session"):
            await cluster.pull("app:1", lambda _: None)
        registries.pull.assert_not_called()
    with contextlib.closing(
        ClusterImages(registries, store, "n", str, is_standalone=True)
    ) as alone:
        assert await alone.pull("app:1", lambda _: None) is registries.pull.return_value


async def test_only_the_word_of_the_leader_sends_a_node_to_the_registry(
    store: ImageStore, other: OtherNode
) -> None:
    registries = Mock(find=lambda _: None, pull=AsyncMock())
    with contextlib.closing(
        ClusterImages(registries, store, "n", lambda: other.address)
    ) as cluster:
        for error in (NoLeaderError("none"), NotLeaderError("another"), WrongStateError("odd")):
            other.refusals = (error,) * 10
            with pytest.raises(PrismError, match=error.message):
                await cluster.pull("app:1", lambda _: None)
        registries.pull.assert_not_called()
        for error in (NotFoundError("no", reason="IMAGE_NOT_FOUND"), PermissionDeniedError("no")):
            other.refusals = (error,)
            assert await cluster.pull("app:1", lambda _: None) is registries.pull.return_value


async def test_a_start_waits_for_the_next_leader_and_gets_its_image(
    store: ImageStore, other: OtherNode, tmp_path: Path
) -> None:
    other.refusals = (NoLeaderError("none"),) * 10
    async with run_node(tmp_path, other) as node:
        image = await despite_outages(node.fetch)
        assert "registry" not in node.received()
    assert image.digest == store.get(LOCAL).image.digest
