"""Only the catalogue decides which object a digest means (docs/architecture.md, invariant 13)."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import grpc

from prism_client import PrismError
from tests import needs
from tests.integration.mounted_images import import_layout, output
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry
from tests.rigs.saved_images import APP, BASE

pytestmark = needs.sandboxes


def uses_of(
    digest: str, cluster: Cluster, registry: Registry, directory: Path
) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return each way in which a client can use a digest."""
    prism = cluster.prism

    async def call(method: str, **fields: object) -> object:
        return await asyncio.to_thread(cluster.control.call, method, **fields)

    async def export() -> object:
        return await asyncio.to_thread(list, cluster.control.call("ExportImage", image=digest))

    async def build(dockerfile: str) -> object:
        (directory / "Dockerfile").write_text(dockerfile)
        built = await prism.build(directory, APP, cache=False)
        await call("DeleteImage", image=APP)
        return built

    return {
        "create": lambda: prism.create(digest),
        "batch create": lambda: prism.create_many(2, digest),
        "mount": lambda: prism.create(mounts=[f"{digest}:/data"]),
        "FROM": partial(build, f"FROM {digest}\nRUN touch /new"),
        "COPY --from": partial(build, f"FROM scratch\nCOPY --from={digest} /bin /bin"),
        "inspect": partial(call, "GetImage", image=digest),
        "inspect on a node": partial(call, "GetImage", image=digest, node="one"),
        "export": export,
        "push": partial(call, "PushImage", image=digest, target=f"{registry.address}/digests:1"),
    }


async def test_no_digest_opens_a_shared_image_that_was_removed(
    tmp_path: Path, registry: Registry
) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        import_layout(cluster, busybox_image(tmp_path / "shared"), f"{BASE} --shared")
        (image,) = await cluster.prism.images.list()
        (context := tmp_path / "context").mkdir()
        uses = uses_of(image.digest, cluster, registry, context)
        for use in uses.values():
            await use()
        sandbox = await cluster.prism.create(image.digest)  # so its node keeps the image
        cluster.run(f"image rm {BASE} --shared")
        allowed = []
        for name, use in uses.items():
            try:
                await use()
                allowed.append(name)
            except (PrismError, grpc.RpcError) as error:
                assert "sha256:" in str(error), name  # noqa: PT017 - the test lists all failures
        assert not allowed
        (fork,) = await sandbox.fork(1)
        assert await output(fork, "echo runs") == "runs"


async def test_a_digest_starts_an_image_on_a_node_without_a_replica(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        import_layout(cluster, busybox_image(tmp_path / "own"), APP)
        (image,) = await cluster.prism.images.list()
        async with cluster.prism.create(image.digest, node="two") as sandbox:
            assert await output(sandbox, "echo runs") == "runs"
