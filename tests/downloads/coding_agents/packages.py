"""The base image and the npm packages of the guide's Dockerfile. This machine fetches them once."""

import json
import re
import tarfile
from functools import partial
from pathlib import Path
from typing import Final

from tests.rigs import image_builder
from tests.rigs.image_builder import cached, directory, layer
from tests.rigs.programs import run_program

DOCKERFILE: Final = Path(__file__).parents[3] / "docs/examples/coding_agents/Dockerfile"
_PLATFORM: Final = "linux-" + image_builder.ARCHITECTURE.replace("amd64", "x64")


def node_image() -> Path:
    """Return the OCI layout of a stand-in for the image `node`, made of Debian and npm."""
    return cached("stand-in-node-1", _write_image)


def _write_image(path: Path) -> None:
    root = path / "root.tar"
    npm = _pack("npm@10.9.2")
    image_builder.install_debian(root, ("ca-certificates", "curl", "git", "nodejs", "procps"))
    with tarfile.open(root) as archive:
        passwd, group = (_read(archive, f"./etc/{name}") for name in ("passwd", "group"))
    added = [
        image_builder.file("etc/passwd", passwd + b"node:x:1000:1000::/home/node:/bin/bash\n"),
        image_builder.file("etc/group", group + b"node:x:1000:\n"),
        directory("home/node", owner=1000),
        image_builder.link("usr/local/bin/npm", "/opt/package/bin/npm-cli.js"),
    ]
    with tarfile.open(npm) as archive:
        added += [
            image_builder.file(f"opt/{each.name}", _read(archive, each.name), each.mode)
            for each in archive
        ]
    image_builder.ImageLayout(path).add_image(
        [root.read_bytes(), layer(added)], environment=image_builder.DEBIAN_PATH, command=["node"]
    )
    root.unlink()


def write_registry(files: Path) -> None:
    """Write the files of an npm registry with the Dockerfile's packages, and with `is-number`."""
    pinned = dict(re.findall(r"(@[a-z-]+/[a-z-]+)@([0-9.]+)", DOCKERFILE.read_text()))
    wanted = (
        *(f"{name}@{version}" for name, version in pinned.items()),
        f"@anthropic-ai/claude-code-{_PLATFORM}@{pinned['@anthropic-ai/claude-code']}",
        f"@openai/codex@{pinned['@openai/codex']}-{_PLATFORM}",
        "is-number@7.0.0",
    )
    versions: dict[str, dict[str, object]] = {}
    for package in map(_pack, wanted):
        (files / package.name).symlink_to(package)
        manifest = json.loads(package.with_name("package.json").read_text())
        manifest["dist"] = {"tarball": f"https://registry.npmjs.org/{package.name}"}
        versions.setdefault(manifest["name"], {})[manifest["version"]] = manifest
    for name, manifests in versions.items():
        index = {"name": name, "dist-tags": {"latest": min(manifests)}, "versions": manifests}
        (files / name).parent.mkdir(exist_ok=True)
        (files / name).write_text(json.dumps(index))


def claude_program() -> Path:
    """Return the npm package with the executable of Claude Code, in the Dockerfile's version."""
    (version,) = re.findall(r"claude-code@([0-9.]+)", DOCKERFILE.read_text())
    return _pack(f"@anthropic-ai/claude-code-{_PLATFORM}@{version}")


def codex_program() -> Path:
    """Return the npm package with the executable of Codex, in the Dockerfile's version."""
    (version,) = re.findall(r"codex@([0-9.]+)", DOCKERFILE.read_text())
    return _pack(f"@openai/codex@{version}-{_PLATFORM}")


def _pack(package: str) -> Path:
    """Return the archive of an npm package. Its package.json is beside it."""
    return next(cached(f"npm-{package.replace('/', '-')}", partial(_fetch, package)).glob("*.tgz"))


def _fetch(package: str, path: Path) -> None:
    run_program("npm", "pack", "--silent", package, cwd=path)
    with tarfile.open(next(path.glob("*.tgz"))) as archive:
        (path / "package.json").write_bytes(_read(archive, "package/package.json"))


def _read(archive: tarfile.TarFile, name: str) -> bytes:
    member = archive.extractfile(name)
    assert member is not None
    return member.read()
