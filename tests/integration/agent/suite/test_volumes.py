"""Volumes: sandboxes of one node share directories that outlive them."""

import asyncio
import tarfile
from pathlib import Path

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_client.spec_texts import parse_mount
from prism_contract.limits import MIB
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent import file_calls
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP, one_runtime
from tests.rigs.agent.steps import FAILED, READY, kill_and_restart, mounted_disks
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, directory, file, layer, link, member
from tests.rigs.registry import Registry
from tests.rigs.waiting import until

pytestmark = [
    SHARED_LOOP,
    needs.capabilities(Capability.VOLUMES),
    pytest.mark.usefixtures("registry"),  # before the agent starts, which reads its settings
]
SIZE = 32 * MIB
SEEDED = layer(
    [
        directory("app", mode=0o750, owner=70), file("app/main"), link("app/out", "/etc/passwd"),
        directory("app/lib"), file("app/lib/tool", b"tool", mode=0o4755, owner=70),
        member("app/lib/twin", tarfile.LNKTYPE, mode=0o4755, owner=70, target="app/lib/tool"),
        file("etc/app.conf"),
        directory("large"), file("large/a"), file("large/data", b"x" * 2 * SIZE),
    ]
)  # fmt: skip


def volume(text: str, volume_id: str = "vol-data") -> sandbox_pb2.VolumeMount:
    path, _, mode = text.partition(":")
    return sandbox_pb2.VolumeMount(
        name="data", path=path, read_only=mode == "ro", volume_id=volume_id, size_bytes=SIZE
    )


def spec(*texts: str, image: str = "") -> sandbox_pb2.SandboxSpec:
    return sandbox_pb2.SandboxSpec(image=image, volumes=map(volume, texts))


async def test_sandboxes_share_files_which_stay_when_they_are_deleted(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    await control_plane.create("a", spec=spec("/data"))
    await control_plane.create("b", spec=spec("/srv/deep/path:ro"))
    assert await agent.sh("a", "ls -A /data") == ""
    assert await agent.sh("a", "stat -c %u:%g:%a /data; echo 1 > /data/f") == "0:0:755"
    assert await agent.sh("b", "cat /srv/deep/path/f; stat -c %u /srv/deep/path/f") == "1\n0"
    for command in ("echo 2 > /srv/deep/path/f", "rm /srv/deep/path/f"):
        assert "Read-only file system" in await agent.sh("b", command)
    full = await agent.sh("a", f"head -c {2 * SIZE} /dev/zero > /data/full")
    assert "No space left" in full
    assert await agent.sh("a", "echo 1 > /tmp/own && rm /data/full && echo ok") == "ok"
    await control_plane.halt("a")
    assert await file_calls.read(agent, "a", "/data/f") == b"1\n"
    await control_plane.delete("a", grace_s=0)
    await control_plane.delete("b", grace_s=0)
    await until(lambda: not mounted_disks(agent.data_dir / "volumes"))
    await control_plane.create("c", spec=spec("/data"))
    assert await agent.sh("c", "cat /data/f; ls -A /data") == "1\nf"


@needs.sandboxes
async def test_two_sandboxes_write_to_a_volume_only_if_they_see_the_locks_of_each_other(
    runtime: str,
    capabilities: set[Capability],
    control_plane: FakeControlPlane,
    agent: AgentProcess,
) -> None:
    writer = sandbox_pb2.SandboxSpec(volumes=[volume("/data", "vol-locks")])
    reader = sandbox_pb2.SandboxSpec(volumes=[volume("/data:ro", "vol-locks")])
    await control_plane.create("first", spec=writer)
    if Capability.SHARED_LOCKS in capabilities:
        await control_plane.create("second", spec=writer)
        hold = "exec 9>/data/lock; flock 9; sleep 600 >/dev/null 2>&1 &"
        await agent.sh("first", hold)
        assert await agent.sh("second", "flock -n /data/lock true || echo locked") == "locked"
        return
    await kill_and_restart(agent, control_plane)
    control_plane.assign("second", spec=writer)
    refused = await control_plane.wait_for("second", FAILED)
    assert f"writes to volume data, and the file locks of a {runtime} sandbox" in refused.message
    await control_plane.create("reader", spec=reader)
    # The next writer waits for one that is being deleted. Of two at once, only one starts.
    await agent.sh("first", "(trap '' TERM; sleep 600) >/dev/null 2>&1 &")
    control_plane.set_desired("first", agent_pb2.DESIRED_STATE_DELETED, 0.5)
    names = "third", "fourth"
    for name in names:
        control_plane.assign(name, spec=writer)

    def states() -> set[int]:
        return {each.state for each in map(control_plane.reports.get, names) if each}

    await control_plane.wait(lambda: states() == {READY, FAILED})


async def test_links_of_an_image_do_not_lead_a_volume_out_of_the_sandbox(
    control_plane: FakeControlPlane,
    agent: AgentProcess,
    registry: Registry,
    tmp_path: Path,
) -> None:
    contents = layer(
        [
            directory("var/lib/db", mode=0o700, owner=70),
            link("db", "/var/lib/db"),
            link("up", "../../../../../../srv"),
            directory("srv"),
            file("file"),
            link("top", "/"),
            link("nowhere", "/missing/x"),
            *(link(f"kernel-{name}", f"/{name}") for name in ("dev", "proc", "sys")),
        ]
    )
    image = registry.push(busybox_image(tmp_path / "layout", layers=[contents]), "agent/links:1")
    shared = [volume("/db", "vol-db"), volume("/up", "vol-up")]
    await control_plane.create("h", spec=sandbox_pb2.SandboxSpec(image=image, volumes=shared))
    # An empty volume gets the owner and the mode of the directory that it covers.
    assert await agent.sh("h", "stat -c %u:%g:%a /var/lib/db") == "70:70:700"
    assert await agent.sh("h", "echo 1 > /srv/f; cat /up/f") == "1"
    assert not list(Path("/srv").glob("f"))  # noqa: ASYNC240
    for number, path in enumerate(("/top", "/file", "/file/x", "/nowhere")):
        control_plane.assign(f"i{number}", spec=spec(path, image=image))
        failed = await control_plane.wait_for(f"i{number}", FAILED)
        assert f"mount a volume at {path}: " in failed.message
    for name in ("dev", "proc", "sys"):
        control_plane.assign(f"j-{name}", spec=spec(f"/kernel-{name}", image=image))
        failed = await control_plane.wait_for(f"j-{name}", FAILED)
        assert f"mount a volume at /kernel-{name}: Operation not permitted" in failed.message


async def test_an_empty_volume_gets_the_files_of_the_image(
    capabilities: set[Capability],
    control_plane: FakeControlPlane,
    agent: AgentProcess,
    registry: Registry,
    tmp_path: Path,
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout", layers=[SEEDED]), "agent/seeded:1")
    listing = "cd /app; find . | sort | xargs stat -c '%n %F %u:%g %a %N'; stat -c '%h %Y' lib/*"
    await control_plane.create("plain", spec=spec(image=image))
    expected = await agent.sh("plain", listing)
    assert "./lib/tool regular file 70:70 4755" in expected

    def seeded(text: str, volume_id: str = "vol-seeded") -> sandbox_pb2.SandboxSpec:
        return sandbox_pb2.SandboxSpec(image=image, volumes=[volume(text, volume_id)])

    bare = seeded("/app")
    bare.volumes[0].no_copy = True
    await control_plane.create("bare", spec=bare)
    assert await agent.sh("bare", "ls -A /app") == ""
    # What a cancelled copy has left does not count as contents.
    await agent.sh("bare", "mkdir -p /app/.prism-copy/half")
    await control_plane.delete("bare", grace_s=0)
    if Capability.READ_ONLY_FILL not in capabilities:
        control_plane.assign("refused", spec=seeded("/app:ro"))
        assert "with nocopy" in (await control_plane.wait_for("refused", FAILED)).message
        await control_plane.create("filler", spec=seeded("/app"))
        await control_plane.delete("filler", grace_s=0)
    readers = [f"reader{number}" for number in range(3)]
    await asyncio.gather(*(control_plane.create(name, spec=seeded("/app:ro")) for name in readers))
    for name in readers:
        assert await agent.sh(name, listing) == expected
    assert "Read-only file system" in await agent.sh("reader0", "touch /app/new")
    await control_plane.create("writer", spec=seeded("/app"))
    assert await agent.sh("writer", "cat /app/lib/tool; rm -r /app/lib") == "tool"
    await control_plane.delete("writer", grace_s=0)
    await control_plane.create("later", spec=seeded("/app"))
    assert await agent.sh("later", "ls -A /app") == "main\nout"
    control_plane.assign("small", spec=seeded("/large", "vol-small"))
    failed = await control_plane.wait_for("small", FAILED)
    assert "mount a volume at /large: No space left" in failed.message
    await control_plane.create("after", spec=seeded("/empty", "vol-small"))
    assert await agent.sh("after", "ls -A /empty") == ""


async def test_a_reader_cannot_get_its_own_files_into_an_empty_volume(
    control_plane: FakeControlPlane, agent: AgentProcess, registry: Registry, tmp_path: Path
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout", layers=[SEEDED]), "agent/seeded:1")
    volumes = [volume("/app/data:ro", "vol-planted")]
    await control_plane.create("plant", spec=sandbox_pb2.SandboxSpec(image=image, volumes=volumes))
    plant = "mv /app /old && mkdir -p -m 777 /app/data && touch /app/data/planted"
    assert await agent.sh("plant", plant) == ""
    await control_plane.halt("plant")
    await control_plane.start_again("plant")
    assert await agent.sh("plant", "ls -A /app/data; stat -c %a /app/data") == "755"


@pytest.mark.parametrize(
    ("name", "texts", "target"),
    [
        ("over", ["/app:seal"], "/app"),
        ("inside", ["/app:seal"], "/app/lib"),
        ("above", ["/app", "/app/lib:seal"], "/app"),
    ],
)
async def test_a_link_cannot_put_another_mount_over_a_sealed_one(
    control_plane: FakeControlPlane,
    agent: AgentProcess,
    registry: Registry,
    tmp_path: Path,
    name: str,
    texts: list[str],
    target: str,
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout", layers=[SEEDED]), "agent/seeded:1")
    mounts = map(parse_mount, (*texts, "/large/out"))
    await control_plane.create(name, spec=sandbox_pb2.SandboxSpec(image=image, mounts=mounts))
    plant = f"mv /large /old && mkdir /large && ln -s {target} /large/out"
    assert await agent.sh(name, plant) == ""
    await control_plane.halt(name)
    control_plane.set_desired(name, agent_pb2.DESIRED_STATE_RUNNING, epoch=2)
    refusal = "mount a volume at /large/out: Operation not permitted"
    await control_plane.wait(lambda: refusal in control_plane.reports[name].message)


async def test_own_mounts_hide_the_image_and_sealed_ones_are_read_only_after_a_restart(
    capabilities: set[Capability],
    control_plane: FakeControlPlane,
    agent: AgentProcess,
    registry: Registry,
    tmp_path: Path,
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout", layers=[SEEDED]), "agent/seeded:1")
    mounts = map(parse_mount, ("/app/lib", "/app:nocopy,seal", "/etc/app.conf:file,seal"))
    await control_plane.create("own", spec=sandbox_pb2.SandboxSpec(image=image, mounts=mounts))
    assert await agent.sh("own", "ls /app; cat /app/lib/tool; rm /app/lib/*") == "lib\ntool"
    for path in ("/app/new", "/etc/app.conf"):
        await file_calls.write(agent, "own", path, b"given\n")
    await control_plane.halt("own")
    assert await file_calls.read(agent, "own", "/app/new") == b"given\n"
    await control_plane.start_again("own")
    assert await agent.sh("own", "cat /app/new /etc/app.conf; ls /app/lib") == "given\ngiven"
    for command in ("echo > /app/new", "touch /app/other", "echo > /etc/app.conf"):
        assert "Read-only file system" in await agent.sh("own", command)
    if Capability.PRIVILEGED in capabilities:  # its root can change all mounts
        return
    await agent.sh("own", "umount /app; mount -o remount,rw /app; rm /app/new")
    assert "busy" in await agent.sh("own", "mv /app /other")
    if control_plane.reports["own"].runtime != "gvisor":
        await agent.sh("own", "rm /etc/app.conf")
    assert await agent.sh("own", "cat /app/new /etc/app.conf") == "given\ngiven"


async def test_a_link_in_a_shared_volume_does_not_choose_where_another_volume_is_mounted(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    """Otherwise one sandbox could replace the programs of another one."""
    inner = volume("/data/deep/inner", "vol-inner")
    await control_plane.create("l", spec=sandbox_pb2.SandboxSpec(volumes=[volume("/data"), inner]))
    assert await agent.sh("l", "echo 1 > /data/deep/inner/f; ls /data/deep/inner") == "f"
    assert "busy" in await agent.sh("l", "mv /data /other")
    await control_plane.delete("l", grace_s=0)
    for number, (path, target) in enumerate(
        (("/data/deep/inner", "/opt"), ("/data/deep", "/"), ("/data/deep", "../srv"))
    ):
        evil = f"k{number}"
        await control_plane.create(evil, spec=spec("/data"))
        assert await agent.sh(evil, f"rm -rf /data/deep; mkdir -p $(dirname {path})") == ""
        assert await agent.sh(evil, f"ln -s {target} {path}") == ""
        await control_plane.delete(evil, grace_s=0)
        victim = sandbox_pb2.SandboxSpec(volumes=[volume("/data"), inner])
        control_plane.assign(f"m{number}", spec=victim)
        failed = await control_plane.wait_for(f"m{number}", FAILED)
        assert "mount a volume at /data/deep/inner: " in failed.message


@one_runtime
async def test_a_restarted_agent_mounts_the_same_volume_again(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    control_plane.send_volumes()  # removes those of earlier tests
    await until(lambda: not list(agent.data_dir.glob("volumes/*")))
    await control_plane.create("d", spec=spec("/data"))
    await agent.sh("d", "echo before > /data/f")
    await kill_and_restart(agent, control_plane)
    await control_plane.create("e", spec=spec("/data"))
    await agent.sh("e", "echo after >> /data/f")
    assert await agent.sh("d", "cat /data/f") == "before\nafter"
    assert len(mounted_disks(agent.data_dir / "volumes")) == 1
    await control_plane.halt("d", grace_s=0)
    await control_plane.start_again("d")
    assert await agent.sh("d", "cat /data/f") == "before\nafter"


@one_runtime
async def test_many_starts_and_ends_at_the_same_time_damage_nothing(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    async def use(name: str) -> None:
        await control_plane.create(name, spec=spec("/data"))
        await agent.sh(name, f"echo {name} > /data/{name}")
        await control_plane.delete(name, grace_s=0)

    for number in range(4):
        await asyncio.gather(*(use(f"many{number}{letter}") for letter in "xyz"))
    await control_plane.create("last", spec=spec("/data"))
    assert await agent.sh("last", "ls /data | grep -c many; cat /data/many0x") == "12\nmany0x"


@one_runtime
async def test_only_volumes_that_the_leader_does_not_list_are_removed(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    volumes: Path = agent.data_dir / "volumes"
    mounts = [volume("/old", "vol-old"), volume("/kept", "vol-kept")]
    await control_plane.create("f", spec=sandbox_pb2.SandboxSpec(volumes=mounts))
    await agent.sh("f", "echo 1 > /kept/f")
    await control_plane.delete("f", grace_s=0)
    control_plane.send_volumes("vol-kept", "vol-elsewhere")
    await until(lambda: [each.name for each in volumes.iterdir()] == ["vol-kept"])
    await control_plane.create("g", spec=sandbox_pb2.SandboxSpec(volumes=mounts))
    assert await agent.sh("g", "ls /old /kept") == "/kept:\nf\n\n/old:"


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("touch .prism-copy", "lib main out"),
        ("ln -s / .prism-copy; ln -s /etc .prism-copied", "lib main out"),
        ("mkdir .prism-copy; exec 9< .prism-copy; flock 9; sleep 1000 >&- 2>&- &", "lib main out"),
        (
            "mkdir -p .prism-copy/$(seq -s/ 900)/x; mv .prism-copy a; "
            "mkdir -p .prism-copy/$(seq -s/ 900); mv a .prism-copy/$(seq -s/ 900)",
            ".prism-copy",
        ),  # too deep to be removed
        ("mkdir -p .prism-copied/rest moved", "moved rest"),  # as after a kill during the last step
    ],
    ids=["file", "links", "lock", "deep", "half-moved"],
)
@one_runtime
async def test_what_others_leave_in_a_volume_keeps_no_sandbox_from_starting(
    control_plane: FakeControlPlane,
    agent: AgentProcess,
    registry: Registry,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    script: str,
    expected: str,
) -> None:
    image = registry.push(busybox_image(tmp_path / "layout", layers=[SEEDED]), "agent/seeded:1")
    name = request.node.callspec.id.lower()
    shared = [volume("/app", f"vol-{name}")]
    await control_plane.create(f"{name}-1", spec=sandbox_pb2.SandboxSpec(volumes=shared))
    assert await agent.sh(f"{name}-1", f"cd /app; {script}") == ""
    await control_plane.create(
        f"{name}-2", spec=sandbox_pb2.SandboxSpec(image=image, volumes=shared)
    )
    assert await agent.sh(f"{name}-2", "echo $(ls -A /app)") == expected
