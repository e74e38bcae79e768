"""Registry settings: credentials, an allow-list, mirrors, and private CAs."""

import contextlib
import json
from base64 import b64encode
from pathlib import Path

import pytest

from prism_agent.data.images.credentials import Credentials, check_credentials
from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.registries import (
    Registries,
    is_loopback,
    read_registries,
)
from prism_agent.data.images.settings import ImageSettings
from prism_agent.network.proxy.authority import issue, open_authority, read_certificate
from prism_contract.errors import StartupError
from prism_contract.image_names import parse_image
from tests.rigs.registry import PASSWORD, USER, Registry, open_registries, run_registry
from tests.rigs.stores import open_images
from tests.unit.agent.data.images.servers import gives_tokens, run_server
from tests.unit.agent.data.images.small_images import refused, small_image


async def test_private_image_needs_credentials_of_the_node_or_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = json.dumps({"Username": USER, "Secret": PASSWORD})
    for name, script in (
        ("cloud", f"echo '{answer}'"),
        ("empty", "echo credentials not found in native keychain; exit 1"),
    ):
        (tmp_path / f"docker-credential-{name}").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / f"docker-credential-{name}").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    file = tmp_path / "config.json"
    images = tmp_path / "images"
    with run_registry(tmp_path, needs_login=True) as registry:
        address = registry.address
        reference = registry.push(small_image(tmp_path / "layout"), "private:1")
        async with open_images(images, open_registries(address, credentials=file)) as store:
            with pytest.raises(ImageError, match="--registry-auth"):
                await store.pull(reference)
            file.write_text(json.dumps({"credHelpers": {address: "empty"}}))
            with refused("IMAGE_DENIED", "prismctl image login"):
                await store.pull(reference)
            store.credentials.set_logins([(address, USER, PASSWORD)])
            await store.pull(reference)
            # Those of the node come first.
            store.credentials.set_logins([(address, USER, "wrong")])
            login = {"auth": b64encode(f"{USER}:{PASSWORD}".encode()).decode()}
            for content in (
                {"auths": {address: login}},
                {"credHelpers": {address: "cloud"}},
                {"auths": {address: {}}, "credsStore": "cloud"},
            ):
                file.write_text(json.dumps(content))
                assert check_credentials(file) == file
                await store.pull(reference)


async def test_mirror_is_asked_first(registry: Registry, tmp_path: Path) -> None:
    registry.push(small_image(tmp_path / "layout"), "hub/mirrored:1")
    file = tmp_path / "registries.toml"
    file.write_text(f'[registry."far.invalid"]\nmirrors = ["{registry.address}/hub"]\n')
    async with open_images(tmp_path / "images", ImageSettings(read_registries(file))) as store:
        assert (await store.pull("far.invalid/mirrored:1")).reference == "far.invalid/mirrored:1"


async def test_registry_with_a_private_ca(tmp_path: Path) -> None:
    certificate, ca, file = (tmp_path / name for name in ("server.pem", "ca.pem", "registries"))
    certificate.write_bytes(issue(open_authority(tmp_path, ["registry.test"]), ["registry.test"]))
    ca.write_bytes(read_certificate(tmp_path))
    with run_registry(tmp_path, certificate=(certificate, certificate)) as registry:
        registry.push(small_image(tmp_path / "layout"), "private-ca:1")
        address = registry.address.replace("127.0.0.1", "registry.test")
        async with open_images(tmp_path / "images", open_registries(address)) as store:
            with refused("REGISTRY_UNREACHABLE", "name its CA"):
                await store.pull(f"{address}/private-ca:1")
        file.write_text(f'[registry."{address}"]\nca = "{ca}"\n')
        async with open_images(tmp_path / "images", ImageSettings(read_registries(file))) as store:
            await store.pull(f"{address}/private-ca:1")


def test_allow_list_compares_whole_parts_of_the_name() -> None:
    registries = Registries(allow=("docker.io/library", "ghcr.io"))
    registries.check_allowed(parse_image("python:3.12"))
    registries.check_allowed(parse_image("ghcr.io/team/app"))
    for name in ("docker.io/library2/x", "team/app", "ghcr.io.example.com/x", "localhost:5000/x"):
        with refused("REGISTRY_NOT_ALLOWED", r"docker\.io/library, ghcr\.io"):
            registries.check_allowed(parse_image(name))


def test_only_loopback_registries_work_without_tls() -> None:
    assert all(map(is_loopback, ("localhost", "localhost:5000", "127.9.9.9", "[::1]:5000")))
    assert not any(map(is_loopback, ("10.0.0.1:5000", "localhost.test", "127.0.0.1.test")))


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("allow = 1", "allow"),
        ("alow = []", "alow"),
        ("[registry", "Expected"),
        ('[registry."https://x.example"]', "HOST"),
        ('[registry."x.example"]\nca = "/missing.pem"', "/missing.pem"),
        ('[registry."x.example"]\nca = "/dev/null"', "/dev/null"),
        ('[registry."x.example/team"]', "HOST"),
        ('[registry."localhost:70000"]', "PORT"),
        ('networks = ["10.1.0.1/16"]', "10.1.0.0/16"),
        ('networks = ["127.0.0.0/8"]', "localhost:5000"),
    ],
)
def test_invalid_registries_file_is_refused(tmp_path: Path, content: str, problem: str) -> None:
    file = tmp_path / "registries.toml"
    file.write_text(content)
    with pytest.raises(StartupError, match=problem) as caught:
        read_registries(file)
    assert str(caught.value).startswith(f"--registries: {file}")


def test_a_project_uses_its_own_credentials_first(tmp_path: Path) -> None:
    file = tmp_path / "config.json"
    auths = {"ghcr.io/team": "team:1", "ghcr.io": "node:1", "https://quay.io/v1/": "node:1"}
    entries = {key: {"auth": b64encode(each.encode()).decode()} for key, each in auths.items()}
    file.write_text(json.dumps({"auths": entries}))
    credentials = Credentials(file)
    credentials.set_logins((each, "cluster", "2") for each in ("ghcr.io", "docker.io", "quay.io"))
    credentials.set_logins([("ghcr.io", "red", "3")], "red.1")
    credentials.set_logins([("docker.io", "blue", "4")], "blue.2")

    def users(owner: str, *, project_only: bool = False) -> list[str]:
        repositories = ("ghcr.io/team/a", "ghcr.io/team2/a", "quay.io/a", "docker.io/a")
        found = (credentials.find(each, owner, project_only=project_only) for each in repositories)
        return [each.username if each else "" for each in found]

    assert users("red.1") == ["red", "red", "node", "cluster"]
    assert users("red.1", project_only=True) == ["red", "red", "", ""]
    # A project without logins, the images that all projects share, and the default project.
    for owner in ("green.3", "shared", ""):
        assert users(owner) == ["team", "node", "node", "cluster"]
        assert not any(users(owner, project_only=True))
    credentials.keep_projects(["blue.2"])
    assert not any(users("red.1", project_only=True))
    assert users("blue.2", project_only=True) == ["", "", "", "blue"]


@pytest.mark.parametrize("login", [{"auth": "dTpw"}, {"identitytoken": "refresh"}])
async def test_registry_that_gives_tokens_and_redirects_to_its_storage(
    registry: Registry, tmp_path: Path, login: dict[str, str]
) -> None:
    """Docker Hub and the registries of clouds work like this."""
    registry.push(small_image(tmp_path / "layout"), "team/tokens:1")
    with run_server(gives_tokens(f"http://{registry.address}")) as front:
        (tmp_path / "config.json").write_text(json.dumps({"auths": {front.address: login}}))
        for file in (None, tmp_path / "config.json"):
            settings = open_registries(front.address, registry.address, credentials=file)
            async with open_images(tmp_path / "images", settings) as store:
                with contextlib.nullcontext() if file else refused("IMAGE_DENIED"):
                    await store.pull(f"{front.address}/team/tokens:1")


def test_a_login_can_have_a_username_and_a_password_instead_of_auth(tmp_path: Path) -> None:
    file = tmp_path / "config.json"
    file.write_text(json.dumps({"auths": {"ghcr.io": {"username": "ann", "password": "secret"}}}))
    assert Credentials(file).find("ghcr.io/app") == ("ann", "secret")
