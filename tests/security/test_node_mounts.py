"""On the mounts of the node, a file call gets no more than a program in the sandbox."""

import contextlib
import itertools
import json
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Final

import grpc.aio
import pytest
import pytest_asyncio
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.limits import MIB
from prism_formats.archive.entry import END, Entry, Kind, encode
from tests import needs
from tests.rigs.agent import file_calls
from tests.rigs.agent.file_calls import read_archive, watching, write_archive
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.shared_fixtures import SHARED_LOOP, control_plane, delete_sandboxes
from tests.rigs.agent.steps import FAILED
from tests.rigs.agent.unprivileged import UID, home, rootless_agent, second_user
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry

__all__ = ["control_plane", "delete_sandboxes"]
pytestmark = [SHARED_LOOP, needs.root]

SECRET: Final = b"secret of the node"
KIND: Final = "test.local/files"
#: The directory of the node is at this path in a sandbox. `key` in it is also mounted alone.
TOP: Final = "/opt/node"
DENIED: Final = "permission denied for the sandbox's user"
_numbers = itertools.count(1)


def fill(directory: Path, owner: int) -> None:
    """Create files that only the agent's user may read, and some for everybody."""
    for name, mode in (
        ("", 0o755),
        ("closed", 0o700),
        ("closed/inner", 0o755),
        ("names", 0o744),
        ("passage", 0o711),
    ):
        (directory / name).mkdir(exist_ok=True)
        (directory / name).chmod(mode)
    for name in ("key", "closed/hidden", "closed/inner/hidden", "names/file"):
        (directory / name).write_bytes(SECRET)
    for name in ("public", "passage/public"):
        (directory / name).write_bytes(b"public")
    os.setxattr(directory / "key", "user.note", SECRET)
    (directory / "key").chmod(0o600)
    (directory / "closed/link").symlink_to("/etc/hostname")
    for path in (directory, *directory.rglob("*")):
        os.lchown(path, owner, owner)


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["root", "rootless"])
async def agent(
    request: pytest.FixtureRequest, control_plane: FakeControlPlane, registry: Registry
) -> AsyncIterator[AgentProcess]:
    """An agent with a device that brings files of the node. They are next to its data directory."""
    is_rootless = request.param == "rootless"
    if is_rootless:
        second_user.check()
    with home() as directory:
        fill(directory / "files", UID if is_rootless else 0)
        mounts = [
            {"hostPath": f"{directory}/files", "containerPath": TOP},
            {"hostPath": f"{directory}/files/key", "containerPath": "/opt/alone/key"},
        ]
        described = {"kind": KIND, "devices": [{"name": "0", "containerEdits": {"mounts": mounts}}]}
        (directory / "device.json").write_text(json.dumps(described))
        flags = ("--runtime=namespaces", "--on-exit=delete", f"--cdi-spec-dir={directory}")
        if is_rootless:
            process = rootless_agent(directory, control_plane.address, *flags)
        else:
            process = AgentProcess(directory / "data", control_plane.address, *flags)
        async with running(process):
            yield process


@pytest_asyncio.fixture(loop_scope="module")
async def sandbox(control_plane: FakeControlPlane, agent: AgentProcess) -> str:
    name = f"sb-device-{next(_numbers)}"
    await control_plane.create(name, spec=sandbox_pb2.SandboxSpec(devices={KIND: 1}))
    return name


async def error_of(call: Awaitable[object]) -> str:
    """Return the reason in the error of a call; empty if it succeeds."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return str(error.details()).rpartition(": ")[2]
    return ""


async def watch(agent: AgentProcess, sandbox: str, path: str) -> None:
    async with watching(agent, sandbox, path):
        pass


async def test_calls_fail_exactly_where_programs_fail(agent: AgentProcess, sandbox: str) -> None:
    # The agent needs its capabilities for this directory, and must not keep them behind it.
    await agent.sh(sandbox, f"mkdir -m 0 /own; ln -s {TOP} /own/node; chown 7:7 /own")
    files = (
        "public",
        "passage/public",
        "key",
        "names/file",
        "closed/hidden",
        "closed/missing",
        "closed/link",
        "closed/inner/hidden",
        "closed/inner/../../public",
        "closed/../../../etc/hostname",
    )
    directories = (".", "closed", "closed/inner", "closed/missing", "names", "passage")
    found = {}
    expected = {}

    async def compare(command: str, path: str, **calls: Awaitable[object]) -> None:
        output = await agent.sh(sandbox, f"{command} {path} > /dev/null")
        assert not output or "Permission denied" in output
        for name, call in calls.items():
            found[name, path] = await error_of(call)
            expected[name, path] = output and DENIED

    for top in (TOP, "/own/node"):
        for path in (*(f"{top}/{name}" for name in files), "/opt/alone/key"):
            read = file_calls.read(agent, sandbox, path)
            packed = file_calls.read_archive(agent, sandbox, path)
            await compare("cat", path, read=read, archive=packed)
            await compare("stat", path, stat=file_calls.describe(agent, sandbox, path))
        for path in (f"{top}/{name}" for name in directories):
            await compare(
                "ls -l",
                path,
                list=file_calls.names(agent, sandbox, path),
                archive=read_archive(agent, sandbox, path),
                watch=watch(agent, sandbox, path),
            )
    assert found == expected
    assert found["read", f"{TOP}/public"] == ""
    assert found["read", f"{TOP}/key"] == DENIED


async def test_archives_lists_and_watches_of_a_tree_leave_out_what_is_closed(
    agent: AgentProcess, sandbox: str
) -> None:
    pieces, problems = await read_archive(agent, sandbox, "/opt")
    assert [each for each in (SECRET, b"hidden", b"node/public") if each in b"".join(pieces)] == [
        b"node/public"
    ]
    assert {each.path for each in problems} == {
        b"alone/key",
        b"node/key",
        b"node/closed",
        b"node/names",
        b"node/passage",
    }
    listing = sandbox_pb2.ListFilesRequest(sandbox=sandbox, path=TOP, with_attributes=True)
    assert SECRET not in (await agent.stub.ListFiles(listing)).SerializeToString()
    status = sandbox_pb2.StatFileRequest(sandbox=sandbox, path=f"{TOP}/key", with_attributes=True)
    assert not (await agent.stub.StatFile(status)).attributes
    async with watching(agent, sandbox, "/opt") as events:
        for name in ("closed/hidden", "closed/inner/hidden", "public"):
            os.utime(agent.data_dir.parent / "files" / name)
        assert [path for _, path in await events.until(f"{TOP}/public")] == [f"{TOP}/public"]


async def test_changes_do_not_tell_which_names_exist(agent: AgentProcess, sandbox: str) -> None:
    for name in ("hidden", "inner", "inner/hidden", "missing", "missing/file"):
        path = f"{TOP}/closed/{name}"
        await agent.run(sandbox, ["ln", "-sfn", path, "/link"])
        calls = (
            file_calls.write(agent, sandbox, path, b""),
            file_calls.write(agent, sandbox, "/link", b""),
            file_calls.make_directory(agent, sandbox, path, parents=True),
            file_calls.remove(agent, sandbox, path, recursive=True),
            file_calls.move(agent, sandbox, path, "/moved"),
            write_archive(agent, sandbox, path, [END]),
        )
        assert [await error_of(call) for call in calls] == [DENIED] * len(calls), name
        entry = encode(Entry(f"node/closed/{name}".encode(), Kind.DIRECTORY, 0o755))
        link = encode(Entry(b"new", Kind.HARD_LINK, target=f"node/closed/{name}".encode()))
        written = await write_archive(agent, sandbox, "/opt", [entry, link, END])
        assert [each.message for each in written.problems] == ["Permission denied"] * 2, name


@pytest.mark.parametrize("agent", ["rootless"], indirect=True, scope="module")
async def test_calls_cannot_take_over_files_of_the_agents_user_in_the_image_host(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    """Without root, the agent has capabilities over these files, and the sandbox has none."""
    with tempfile.TemporaryDirectory(prefix="prism-test-", dir="/usr/local") as top:
        fill(Path(top), UID)
        await control_plane.create("sb-host")
        assert "Permission denied" in await agent.sh("sb-host", f"cat {top}/key")
        closed = encode(Entry(f"{Path(top).name}/closed".encode(), Kind.DIRECTORY, 0o777))
        with contextlib.suppress(grpc.aio.AioRpcError):
            await write_archive(agent, "sb-host", "/usr/local", [closed, END], keep_owners=True)
        calls = (
            file_calls.read(agent, "sb-host", f"{top}/key"),
            file_calls.read(agent, "sb-host", f"{top}/closed/hidden"),
            file_calls.write(agent, "sb-host", f"{top}/key", b"", mode=0o666),
            file_calls.move(agent, "sb-host", f"{top}/closed/hidden", f"{top}/shown"),
            file_calls.remove(agent, "sb-host", f"{top}/closed", recursive=True),
        )
        assert [await error_of(call) for call in calls] == [DENIED] * len(calls)


async def test_a_commit_has_nothing_of_the_node(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    old, new = (f"sb-image-{next(_numbers)}" for _ in range(2))
    image = registry.push(busybox_image(tmp_path / "layout"), "node/mounts:1")
    await control_plane.create(old, spec=sandbox_pb2.SandboxSpec(image=image, devices={KIND: 1}))
    assert await agent.sh(old, f"cat {TOP}/public") == "public"
    commit = image_pb2.CommitSandboxRequest(sandbox=old, image="made:1")
    await agent.images.CommitSandbox(commit, timeout=60)
    await control_plane.create(new, spec=sandbox_pb2.SandboxSpec(image="made:1"))
    assert await agent.sh(new, f"ls {TOP}; cat /opt/alone/key") == ""


@pytest.mark.parametrize("agent", ["root"], indirect=True, scope="module")
async def test_a_volume_does_not_tell_which_directories_exist(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    for name in ("inner", "missing"):
        path = f"{TOP}/closed/{name}"
        volume = sandbox_pb2.VolumeMount(path=path, volume_id="vol-1", size_bytes=32 * MIB)
        spec = sandbox_pb2.SandboxSpec(devices={KIND: 1}, volumes=[volume])
        control_plane.assign(f"sb-{name}", spec=spec)
        report = await control_plane.wait_for(f"sb-{name}", FAILED)
        assert f"{path}: Permission denied" in report.message
