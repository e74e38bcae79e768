"""Secrets in a real cluster: sandboxes get them, and no file on a disk has them."""

import asyncio
import base64
import contextlib
import hashlib
import json
import os
import secrets
import shutil
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from click.testing import CliRunner

from prism_agent.data.disks.disk_copy import data_ranges
from prism_cli.app import app
from prism_client import AsyncPrism, AsyncSandbox
from tests import needs
from tests.image_builder import busybox_image
from tests.integration import harness
from tests.integration.agent.conftest import running
from tests.integration.agent.process import AgentProcess

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    needs.sandboxes,
]
VALUE = f"not-on-a-disk-{secrets.token_hex(16)}"
CERTIFICATE = f"not-on-a-disk-{secrets.token_hex(16)}"
#: Prints digests, because the output of a command is on the disk.
SHOW = 'printf %s "$TOKEN" | sha256sum; sha256sum </run/secrets/cert'


@pytest.fixture(scope="module")
def control(tmp_path_factory: pytest.TempPathFactory) -> Iterator[harness.ControlNode]:
    directory = tmp_path_factory.mktemp("control")
    key = directory / "key"
    key.touch(mode=0o600)
    key.write_bytes(base64.b64encode(secrets.token_bytes(32)))
    with harness.cluster(directory, 1, f"--secrets-key={key}") as cluster:
        yield cluster.nodes[0]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(
    control: harness.ControlNode, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AgentProcess]:
    directory = tmp_path_factory.mktemp("agent") / "data"
    process = AgentProcess(directory, control.api, "--runtime=namespaces")
    async with running(process):
        await asyncio.to_thread(control.wait_for_nodes, 1)  # an import does not wait for a node
        yield process


def prismctl(control: harness.ControlNode, *arguments: str, given: str = "") -> str:
    return CliRunner().invoke(app, [f"--api={control.api}", *arguments], input=given).output.strip()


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
    control: harness.ControlNode, agent: AgentProcess, tmp_path: Path
) -> None:
    assert prismctl(control, "secret", "create", "KEY", given=f"{VALUE}\n") == "KEY"
    (tmp_path / "cert").write_text(CERTIFICATE)
    assert prismctl(control, "secret", "create", "CERT", "-f", str(tmp_path / "cert")) == "CERT"
    shown = prismctl(control, "secret", "ls", "-o", "json")
    assert [each["name"] for each in json.loads(shown)] == ["CERT", "KEY"]

    archive = shutil.make_archive(str(tmp_path / "box"), "tar", busybox_image(tmp_path / "layout"))
    assert "box:1" in prismctl(control, "image", "import", archive, "--name", "box:1")
    uses = ("--secret", "KEY=TOKEN", "--secret", "CERT:/run/secrets/cert")
    assert prismctl(control, "sandbox", "create", "a", "--image", "box:1", *uses) == "a"
    async with AsyncPrism(control.api, request_timeout=60) as prism:
        sandbox = await prism.connect("a")
        assert await digests(sandbox) == [digest(VALUE), digest(CERTIFICATE)]
        refused = await sandbox.exec("echo x >/run/secrets/cert")
        assert "Read-only" in refused.stderr
        await sandbox.exec("A=$TOKEN$(cat /run/secrets/cert)", session="main")
        await sandbox.exec("echo kept >/file; sync")

        # A copy of its disk, and an image of it.
        await sandbox.snapshot("saved")
        shown += prismctl(control, "snapshot", "info", "saved", "-o", "json")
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
        assert prismctl(control, "secret", "create", "KEY", given=new).endswith("with --replace")
        assert prismctl(control, "secret", "create", "KEY", "--replace", given=new) == "KEY"
        async with asyncio.timeout(60):
            while (await digests(sandbox))[0] != digest(new):
                pass
        assert "is used by sandbox a" in prismctl(control, "secret", "rm", "KEY")
        prismctl(control, "secret", "create", "UNUSED", given=new)
        assert prismctl(control, "-o", "yaml", "secret", "rm", "UNUSED") == "- name: UNUSED"

    shown += prismctl(control, "sandbox", "info", "a", "-o", "json")
    backup = control.call("Backup")
    shown += b"".join(part.data for part in backup).decode(errors="replace")
    for value in (VALUE, CERTIFICATE, new):
        assert value not in shown
    for directory in (agent.data_dir.parent, control.data.parent):
        assert files_with(directory, VALUE, CERTIFICATE, new) == []


async def test_a_variable_with_a_secret_needs_no_root(
    control: harness.ControlNode, agent: AgentProcess
) -> None:
    async with AsyncPrism(control.api, request_timeout=60) as prism:
        await prism.secrets.create("TOKEN", VALUE)
        async with prism.create(secrets=["TOKEN"]) as sandbox:
            assert await digests(sandbox) == [digest(VALUE)]
        await prism.secrets.delete("TOKEN")
