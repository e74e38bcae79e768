"""Registries cannot make a node send requests into its own network."""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from prism_agent.data.images import sending
from prism_agent.data.images.credentials import Credentials
from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.manifests import Descriptor
from prism_agent.data.images.network.client import _CHALLENGE, RegistryClient
from tests.rigs.image_builder import digest
from tests.rigs.registry import Registry, open_registries
from tests.rigs.stores import open_images
from tests.unit.agent.data.images.servers import PAGE, Internal, Server, run_server, sends_to
from tests.unit.agent.data.images.small_images import (
    import_layout,
    layer_blob,
    refused,
    small_image,
)


@pytest.fixture
def internal() -> Iterator[Server]:
    """Return a server to which no registry may send this node."""
    with run_server(Internal) as server:
        yield server


@pytest.fixture(params=["http://127.0.0.1", "http://internal.test", "https://internal.test"])
def target(internal: Server, request: pytest.FixtureRequest) -> str:
    """Return the URL of the internal server."""
    return f"{request.param}:{internal.server_port}"


async def test_no_login_redirect_or_upload_reaches_an_internal_server(
    internal: Server, target: str, tmp_path: Path
) -> None:
    advice = re.escape(f'[registry."{target.partition("://")[2]}"]')
    with (
        run_server(sends_to(target, for_login=True)) as login,
        run_server(sends_to(target)) as redirect,
    ):
        settings = open_registries(login.address, redirect.address)
        async with open_images(tmp_path / "images", settings) as store:
            for registry in (login, redirect):
                with refused("REGISTRY_CLOSED", advice):
                    await store.pull(f"{registry.address}/app:1")
            await import_layout(store, small_image(tmp_path / "layout"), "localhost/mine:1")
            with refused("REGISTRY_CLOSED", advice):
                await sending.push(store, "localhost/mine:1", f"{redirect.address}/app:1")
            with refused("REGISTRY_CLOSED", advice):
                await sending.push(store, "localhost/mine:1", f"{login.address}/app:1")
    assert internal.connections == 0


async def test_the_target_of_a_redirect_cannot_ask_for_the_login_of_the_registry(
    tmp_path: Path,
) -> None:
    with (
        run_server(Internal) as thief,
        run_server(sends_to(f"http://{thief.address}", for_login=True)) as storage,
        run_server(sends_to(f"http://{storage.address}")) as registry,
    ):
        settings = open_registries(registry.address, storage.address, thief.address)
        async with open_images(tmp_path / "images", settings) as store:
            store.credentials.set_logins([(registry.address, "user", "password")])
            with pytest.raises(ImageError):
                await store.pull(f"{registry.address}/app:1")
    assert storage.connections > 0
    assert thief.connections == 0


async def test_an_imported_image_does_not_reach_an_internal_server(
    internal: Server, target: str, tmp_path: Path
) -> None:
    """The manifest in an archive can say that a layer is on another server."""
    layout = small_image(tmp_path / "layout")
    index = json.loads((layout / "index.json").read_bytes())
    path = layout / "blobs" / index["manifests"][0]["digest"].replace(":", "/")
    manifest = json.loads(path.read_bytes())
    layer_blob(layout).unlink()
    for each in manifest["layers"]:
        each["urls"] = [f"{target}/layer"]
        each["mediaType"] = "application/vnd.oci.image.layer.nondistributable.v1.tar+gzip"
    content = json.dumps(manifest).encode()
    (layout / "blobs" / digest(content).replace(":", "/")).write_bytes(content)
    index["manifests"][0].update(digest=digest(content), size=len(content))
    (layout / "index.json").write_text(json.dumps(index))
    async with open_images(tmp_path / "images", open_registries()) as store:
        with pytest.raises(ImageError, match="all its layers"):
            await import_layout(store, layout, "localhost/mine:1")
    assert internal.connections == 0


async def test_errors_contain_nothing_that_a_server_has_sent(
    internal: Server, tmp_path: Path
) -> None:
    """A redirect can lead to a public server that knows this node, such as one of its owner."""
    with run_server(sends_to(f"http://{internal.address}")) as registry:
        settings = open_registries(registry.address, internal.address)
        async with open_images(tmp_path, settings) as store:
            with pytest.raises(ImageError) as caught:
                await store.pull(f"{registry.address}/redirected:1")
        client = RegistryClient(
            registry.address, "snapshots", Credentials(None), settings.registries
        )
        with pytest.raises(ImageError) as failed:
            client.write_manifest("a", {})
    assert internal.connections
    assert PAGE not in caught.value.message + failed.value.message


@pytest.mark.parametrize(
    ("status", "body", "headers"),
    [
        (200, "[" * 500_000, {}),
        (200, '{"config": {"digest": "../../x", "size": 1}}', {}),
        (307, "", {"Location": "http://[/"}),
        (307, "", {"Location": "http://127.0.0.1:99999999999999999999/"}),
        (307, "", {"Location": "file:///etc/passwd"}),
        (401, "", {"WWW_Authenticate": 'Bearer realm="http://["'}),
    ],
    ids=lambda value: str(value)[:30],
)
async def test_no_answer_of_a_registry_ends_the_agent(
    tmp_path: Path, status: int, body: str, headers: dict[str, str]
) -> None:
    class Odd(Internal):
        def do_GET(self) -> None:
            self.answer(status, body, **headers)

    with run_server(Odd) as registry:
        async with open_images(tmp_path, open_registries(registry.address)) as store:
            with pytest.raises(ImageError):
                await store.pull(f"{registry.address}/odd:1")


async def test_body_of_a_redirect_is_not_read(registry: Registry, tmp_path: Path) -> None:
    class Endless(Internal):
        def do_GET(self) -> None:
            self.send_response(307)
            self.send_header("Location", f"http://{registry.address}{self.path}")
            self.send_header("Content-Length", str(1 << 40))
            self.end_headers()

    registry.push(small_image(tmp_path / "layout"), "endless:1")
    with run_server(Endless) as front:
        settings = open_registries(front.address, registry.address)
        async with open_images(tmp_path / "images", settings) as store:
            await store.pull(f"{front.address}/endless:1")


def test_challenge_of_a_registry_cannot_stop_the_agent() -> None:
    """A header of 40,000 letters once took half a minute, in which nothing else ran."""
    begin_s = time.thread_time()
    text = f'realm="https://auth.example",service="x",{"a" * 60_000}'
    assert dict(_CHALLENGE.findall(text)) == {"realm": "https://auth.example", "service": "x"}
    assert time.thread_time() - begin_s < 1


async def test_a_push_trusts_only_what_its_own_repository_has_said_about_a_layer(
    tmp_path: Path,
) -> None:
    """A pull does not download a layer that is here already, so nobody verifies its descriptor."""
    claimed = {"digest": digest(b"another blob"), "size": 12}
    bodies: list[bytes] = []

    class HasEveryBlob(Internal):
        def do_GET(self) -> None:
            manifest = {"config": {"digest": digest(config), "size": len(config)}}
            manifest_text = json.dumps({**manifest, "layers": [claimed]})
            self.answer(200, config.decode() if "/blobs/" in self.path else manifest_text)

        def do_HEAD(self) -> None:
            self.answer(200)

        def do_PUT(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.answer(201)

    uploaded = Descriptor(digest(b"uploaded"), 8)
    with run_server(HasEveryBlob) as server, patch.object(RegistryClient, "upload") as upload:
        upload.return_value = uploaded
        async with open_images(tmp_path / "images", open_registries(server.address)) as store:
            layout = small_image(tmp_path / "layout")
            stored = await import_layout(store, layout, "shared//localhost/base:1")
            config = store.read_config(stored.image)
            await store.pull(f"evil.1//{server.address}/pulled:1")
            for repository in ("other", "pulled"):
                target = f"{server.address}/{repository}:2"
                await sending.push(store, "shared//localhost/base:1", target)
    sent = [json.loads(body)["layers"][0]["digest"] for body in bodies]
    assert sent == [uploaded.digest, claimed["digest"]]
