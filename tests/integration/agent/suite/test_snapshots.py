"""Snapshots on one node: a copy of a sandbox's disk, and sandboxes that start from it."""

from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_contract.limits import GIB, MIB
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.integration.agent.snapshot_calls import remove, restore, save
from tests.integration.agent.suite import core
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP, one_runtime
from tests.rigs.agent.steps import (
    DELETED,
    FAILED,
    READY,
    pause,
    wait_until_removed,
)
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = [
    SHARED_LOOP,
    needs.capabilities(Capability.DISK),
]


async def write(agent: AgentProcess, sandbox: str, text: str, path: str = "/opt/file") -> None:
    result = await agent.run(sandbox, ["sh", "-c", f"echo {text} > {path}"])
    assert result.code == 0, result.stderr


async def read(agent: AgentProcess, sandbox: str, path: str = "/opt/file") -> str:
    return (await agent.run(sandbox, ["cat", path])).stdout.decode().strip()


def from_snapshot(name: str, **limits: int) -> sandbox_pb2.SandboxSpec:
    return sandbox_pb2.SandboxSpec(image=f"snapshot://{name}", limits=sandbox_pb2.Limits(**limits))


@core
async def test_copies_start_with_the_files_and_change_only_their_own(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    await write(agent, sandbox, "before")
    saved = await save(agent, sandbox, "ready")
    await write(agent, sandbox, "after")
    assert saved.spec.image == "snapshot://ready"
    assert saved.image == "host"
    assert saved.disk_bytes == 10 * GIB
    assert saved.data_bytes < 64 * MIB
    for name in (f"{sandbox}a", f"{sandbox}b"):
        await control_plane.create(name, spec=saved.spec)
        assert await read(agent, name) == "before"
        assert await read(agent, name, "/etc/hostname") == name
        await write(agent, name, name)
    assert await read(agent, sandbox) == "after"
    assert await read(agent, f"{sandbox}a") == f"{sandbox}a"
    # A copy needs the snapshot only for its first start.
    await remove(agent, "ready")
    await control_plane.halt(f"{sandbox}a", grace_s=0)
    await control_plane.start_again(f"{sandbox}a")
    assert await read(agent, f"{sandbox}a") == f"{sandbox}a"


async def test_a_diff_has_only_what_programs_have_changed(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    # A machine with the image `host` makes this mount point.
    own = await agent.changed_paths(sandbox)
    assert all(it.startswith("/usr/lib/modules") for it in own)
    await write(agent, sandbox, "text")
    assert await agent.changed_paths(sandbox) == ["/opt/file", *own]
    await write(agent, sandbox, "text", "/opt/later")
    await control_plane.halt(sandbox, grace_s=0)
    assert await agent.changed_paths(sandbox) == ["/opt/file", "/opt/later", *own]


async def test_forks_have_their_own_names(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    # Whatever the original has in the place of /etc must not lead out of the sandbox.
    command = "mv /etc /etc2 && ln -s /tmp /etc && echo kept > /opt/file"
    assert (await agent.run(sandbox, ["sh", "-c", command])).code == 0
    saved = await save(agent, sandbox, f"{sandbox}-fork", kind="SNAPSHOT_KIND_FORK")
    limits = sandbox_pb2.Limits(processes_max=20)
    spec = sandbox_pb2.SandboxSpec(image=saved.spec.image, limits=limits)
    names = (f"{sandbox}a", f"{sandbox}b")
    for name in names:
        control_plane.assign(name, spec=spec)
    for name in names:
        await control_plane.wait_for(name, READY)
        assert await read(agent, name) == "kept"
        assert (await agent.run(name, ["hostname"])).stdout.decode() == f"{name}\n"


@needs.capabilities(Capability.VOLUMES, Capability.SECRET_FILES)
async def test_forks_have_the_volumes_and_the_latest_secrets(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    control_plane.put_secret("KEY", "old")
    volume = sandbox_pb2.VolumeMount(path="/data", volume_id="vol-forks", size_bytes=32 * MIB)
    use = sandbox_pb2.SecretUse(name="KEY", path="/run/secrets/KEY")
    spec = sandbox_pb2.SandboxSpec(volumes=[volume], secrets=[use])
    await control_plane.create("sb-rich", spec=spec)
    await write(agent, "sb-rich", "own")
    await write(agent, "sb-rich", "shared", "/data/file")
    saved = await save(agent, "sb-rich", "rich-fork", kind="SNAPSHOT_KIND_FORK")
    await control_plane.halt("sb-rich", grace_s=0)  # gVisor allows only one writer of a volume
    for name, value in (("sb-rich-a", "old"), ("sb-rich-b", "new")):
        control_plane.put_secret("KEY", value)
        await control_plane.create(name, spec=saved.spec)
        files = [await read(agent, name, path) for path in ("/opt/file", "/data/file", use.path)]
        assert files == ["own", "shared", value]
        await control_plane.halt(name, grace_s=0)


@needs.capabilities(Capability.PAUSE)
async def test_paused_and_stopped_sandboxes_can_be_saved(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    await write(agent, sandbox, "kept")
    await pause(control_plane, sandbox)
    await save(agent, sandbox, "paused")
    await control_plane.halt(sandbox, grace_s=0)
    await save(agent, sandbox, "stopped")
    for name in ("paused", "stopped"):
        await control_plane.create(f"{sandbox}{name}", spec=from_snapshot(name))
        assert await read(agent, f"{sandbox}{name}") == "kept"
        await remove(agent, name)


@one_runtime
async def test_disk_limit_must_fit_the_snapshot(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    await save(agent, sandbox, "large")
    control_plane.assign(f"{sandbox}small", spec=from_snapshot("large", disk_bytes=GIB))
    report = await control_plane.wait_for(f"{sandbox}small", FAILED)
    assert "limits.disk_bytes: the snapshot has a disk of 10240 MiB" in report.message
    await control_plane.create(f"{sandbox}larger", spec=from_snapshot("large", disk_bytes=12 * GIB))
    result = await agent.run(f"{sandbox}larger", ["df", "--output=size", "-BG", "/"])
    assert int(result.stdout.split()[-1].rstrip(b"G")) >= 11
    await remove(agent, "large")


@one_runtime
async def test_copy_of_much_data_is_made_before_the_start(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    fill = "head -c 80000000 /dev/urandom > /opt/data && sync && sha1sum /opt/data"
    written = await agent.run(sandbox, ["sh", "-c", fill])
    await save(agent, sandbox, "full")
    name = f"{sandbox}full"
    control_plane.assign(name, spec=from_snapshot("full"))
    # A delete during the copy leaves nothing.
    control_plane.assign(f"{sandbox}gone", spec=from_snapshot("full"))
    control_plane.set_desired(f"{sandbox}gone", agent_pb2.DESIRED_STATE_DELETED, grace_s=0)
    await control_plane.wait_for(name, READY)
    await control_plane.wait_for(f"{sandbox}gone", DELETED)
    await wait_until_removed(agent, f"{sandbox}gone")
    assert (await agent.run(name, ["sha1sum", "/opt/data"])).stdout == written.stdout
    await remove(agent, "full")


async def test_a_restore_replaces_the_files_and_the_programs(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    await write(agent, sandbox, "before")
    await save(agent, sandbox, "step")
    await write(agent, sandbox, "after")
    await write(agent, sandbox, "in memory", "/dev/shm/file")
    assert await restore(control_plane, sandbox, "missing", 2)
    assert await read(agent, sandbox, "/dev/shm/file") == "in memory"
    assert await restore(control_plane, sandbox, "step", 3) == ""
    assert await read(agent, sandbox) == "before"
    assert await read(agent, sandbox, "/dev/shm/file") == ""
    await remove(agent, "step")


_MAKE_DATABASES = """
import os, sqlite3
sqlite3.connect("/opt/rows").executescript("create table t(a); insert into t values ('old')")
os.link("/opt/rows", "/opt/linked")
open("/usr/lmdb", "wb").write((bytes(16) + bytes.fromhex("dec0efbe") + b"old").ljust(8192))
"""
_READ_WHILE_WRITING = """
import mmap, os, sqlite3
reader = sqlite3.connect("file:/opt/rows?mode=ro", uri=True)
reader.executescript("pragma mmap_size = 1000000; select a from t")
mapped = mmap.mmap(os.open("/usr/lmdb", os.O_RDONLY), 0, prot=mmap.PROT_READ)
sqlite3.connect("/opt/rows").executescript("update t set a = 'new'")
os.pwrite(os.open("/usr/lmdb", os.O_WRONLY), b"new", 20)
print(*reader.execute("select a from t").fetchone(), mapped[20:23].decode())
"""


async def test_readers_that_map_a_database_see_later_writes_in_a_copy(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    assert (await agent.run(sandbox, ["python3", "-Bc", _MAKE_DATABASES])).code == 0
    saved = await save(agent, sandbox, "databases", without_memory=True)
    await control_plane.create(copy := f"{sandbox}a", spec=saved.spec)
    assert await agent.changed_paths(copy) == []
    assert (await agent.run(copy, ["python3", "-Bc", _READ_WHILE_WRITING])).stdout == b"new new\n"
    await remove(agent, "databases")
