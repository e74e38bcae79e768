"""Secrets in a real cluster: sandboxes get them, and no file on a disk has them."""

import asyncio
import base64
import contextlib
import hashlib
import json
import os
import secrets
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_agent.data.disks.disk_copy import data_ranges
from prism_client import AsyncPrism, AsyncSandbox
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.image_builder import busybox_image
from tests.rigs.programs import prismctl

pytestmark = needs.sandboxes
VALUE = f"not-on-a-disk-{secrets.token_hex(16)}"
CERTIFICATE = f"not-on-a-disk-{secrets.token_hex(16)}"
#: Prints digests, because the output of a command is on the disk.
SHOW = 'printf %s "$TOKEN" | sha256sum; sha256sum </run/secrets/cert'


@pytest.fixture
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster that encrypts secrets."""
    directory = tmp_path_factory.mktemp("cluster")
    key = directory / "key"
    key.touch(mode=0o600)
    key.write_bytes(base64.b64encode(secrets.token_bytes(32)))
    async with Cluster(directory, 1, f"--secrets-key={key}", agents=["one"]) as made:
        yield made


def ask(control: ControlNode, *arguments: str, given: str = "", status: int = 0) -> str:
    """Run prismctl, and return its output and errors."""
    done = prismctl(control.api, *arguments, text=given, status=status)
    return (done.stdout + done.stderr).strip()


async def digests(sandbox: AsyncSandbox) -> list[str]:
    """Return the digests of both secrets inside a sandbox."""
    return [line.split()[0] for line in (await sandbox.exec(SHOW)).stdout.splitlines()]


def digest(value: str) -> str:
    return hashlib.sha256(value.encode()).hexdigest()


def files_with(directory: Path, *texts: str) -> list[Path]:
    """Return the files below a directory that contain one of some texts."""
    found = []
    for path in (Path(parent, name) for parent, _, names in os.walk(directory) for name in names):
        with contextlib.suppress(FileNotFoundError):  # the agent has removed it meanwhile
            if path.is_file() and not path.is_symlink():
                content = read_without_holes(path)
                found += [path for text in texts if text.encode() in content]
    return found


def read_without_holes(path: Path) -> bytes:
    with path.open("rb") as file:
        ranges = data_ranges(file.fileno())
        return b"".join(os.pread(file.fileno(), end - start, start) for start, end in ranges)


@needs.root
async def test_sandbox_gets_secrets_that_reach_no_disk_of_its_node(
    cluster: Cluster, tmp_path: Path
) -> None:
    control = cluster.control
    agent = cluster.agents["one"]
    assert ask(control, "secret", "create", "KEY", given=f"{VALUE}\n") == "KEY"
    (tmp_path / "cert").write_text(CERTIFICATE)
    assert ask(control, "secret", "create", "CERT", "-f", str(tmp_path / "cert")) == "CERT"
    shown = ask(control, "secret", "ls", "-o", "json")
    assert [each["name"] for each in json.loads(shown)] == ["CERT", "KEY"]

    archive = shutil.make_archive(str(tmp_path / "box"), "tar", busybox_image(tmp_path / "layout"))
    assert "box:1" in ask(control, "image", "import", archive, "--name", "box:1")
    uses = ("--secret", "KEY=TOKEN", "--secret", "CERT:/run/secrets/cert")
    assert ask(control, "sandbox", "create", "a", "--image", "box:1", *uses) == "a"
    async with AsyncPrism(control.api, request_timeout=60) as prism:
        sandbox = await prism.connect("a")
        assert await digests(sandbox) == [digest(VALUE), digest(CERTIFICATE)]
        refused = await sandbox.exec("echo x >/run/secrets/cert")
        assert "Read-only" in refused.stderr
        await sandbox.exec("A=$TOKEN$(cat /run/secrets/cert)", session="main")
        await sandbox.exec("echo kept >/file; sync")

        # A copy of its disk, and an image of it.
        await sandbox.snapshot("saved")
        shown += ask(control, "snapshot", "info", "saved", "-o", "json")
        copy = await prism.create(snapshot="saved")
        assert await digests(copy) == [digest(VALUE), digest(CERTIFICATE)]
        copied = await copy.exec("printf $A | sha256sum", session="main")
        assert digest(VALUE + CERTIFICATE) in copied.stdout
        await copy.delete()
        await sandbox.commit("box:2")

        # The next agent process gets the secrets again, for running sandboxes and for restarts.
        await agent.kill()
        await agent.start()
        assert await digests(sandbox) == [digest(VALUE), digest(CERTIFICATE)]
        assert (await sandbox.exec("printf $A | sha256sum", session="main")).stdout == copied.stdout
        new = VALUE[::-1]
        assert ask(control, "secret", "create", "KEY", given=new, status=1).endswith(
            "with --replace"
        )
        assert ask(control, "secret", "create", "KEY", "--replace", given=new) == "KEY"
        async with asyncio.timeout(60):
            while (await digests(sandbox))[0] != digest(new):
                pass
        assert "is used by sandbox a" in ask(control, "secret", "rm", "KEY", status=1)
        ask(control, "secret", "create", "UNUSED", given=new)
        assert ask(control, "-o", "yaml", "secret", "rm", "UNUSED") == "- name: UNUSED"

    shown += ask(control, "sandbox", "info", "a", "-o", "json")
    backup = control.call("Backup")
    shown += b"".join(part.data for part in backup).decode(errors="replace")
    for value in (VALUE, CERTIFICATE, new):
        assert value not in shown
    assert files_with(cluster.directory, VALUE, CERTIFICATE, new) == []


async def test_a_variable_with_a_secret_needs_no_root(prism: AsyncPrism) -> None:
    await prism.secrets.create("TOKEN", VALUE)
    async with prism.create(secrets=["TOKEN"]) as sandbox:
        assert await digests(sandbox) == [digest(VALUE)]
    await prism.secrets.delete("TOKEN")
