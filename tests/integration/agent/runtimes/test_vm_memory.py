"""Machines that are saved with their memory. Only `make vm` runs this.

One machine boots. All others are copies of it, which is much faster.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

import psutil
import pytest
import pytest_asyncio
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.disks.saved_machine import find_saved
from prism_contract.limits import MIB
from tests import needs
from tests.integration.agent.snapshot_calls import commit, remove, restore, save
from tests.rigs.agent.port_connection import PortConnection
from tests.rigs.agent.private_networks import member
from tests.rigs.agent.process import MAIN, AgentProcess
from tests.rigs.agent.shared_fixtures import (
    SHARED_LOOP,
    agent_with,
    control_plane,
    delete_sandboxes,
)
from tests.rigs.agent.steps import (
    FAILED,
    READY,
    cgroup_pids,
    failure,
    kill_and_restart,
    pause,
    resume,
)
from tests.rigs.agent.vm import WITHOUT_TEST, add, find_qemu, pause_to_disk, wake
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, debian_image
from tests.rigs.registry import Registry
from tests.rigs.waiting import until

__all__ = ["control_plane", "delete_sandboxes"]

pytestmark = [needs.time_for_vms, SHARED_LOOP]

#: Keeps a sum in a variable, and a word in a file that is open but deleted.
_ADDER = (
    "exec 3<>/tmp/gone; rm /tmp/gone; echo kept >&3; sum=0; echo up; while read n; do "
    'sum=$((sum + n)); read word </proc/$$/fd/3; echo "$sum $word"; done; exit 9'
)
#: Never waits, so it gets a random number of the kernel as soon as it runs. In a copy, it then gets
#: 500 more. Copies with the same seed share most of these, even if the kernel has used a few.
_DICE = (
    "cd /proc/sys/kernel; while read name <hostname; read number <random/uuid; do "
    "echo $name $number; [ $name = $0 ] || break; done >/dev/shm/dice; "
    "dd if=/dev/urandom of=/dev/shm/part bs=16 count=500; mv /dev/shm/part /dev/shm/more"
)
#: For each line, prints a random number of OpenSSL, and another one after the documented remedy.
_OPENSSL = """
import os, ssl, sys
ssl.RAND_bytes(8)
print("up", flush=True)
for _ in sys.stdin:
    first = ssl.RAND_bytes(8).hex()
    ssl.RAND_add(os.urandom(32), 32)
    print(first, ssl.RAND_bytes(8).hex(), "done", flush=True)
"""


@dataclass(frozen=True)
class Base:
    """A snapshot in which the adder has the sum 5."""

    snapshot: pb.SandboxSpec
    adder: str

    def spec(self) -> pb.SandboxSpec:
        return pb.SandboxSpec.FromString(self.snapshot.SerializeToString())


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(
    control_plane: FakeControlPlane, registry: Registry, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AgentProcess]:
    del registry  # before the agent starts, which reads its settings
    needs.vm.check()
    directory = tmp_path_factory.mktemp("vm")
    program = f"{WITHOUT_TEST}\n{MAIN}"
    async with agent_with("vm", control_plane, directory, program=program) as process:
        yield process


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def base(
    agent: AgentProcess,
    control_plane: FakeControlPlane,
    registry: Registry,
    tmp_path_factory: pytest.TempPathFactory,
) -> Base:
    layout = busybox_image(tmp_path_factory.mktemp("image") / "layout")
    control_plane.put_secret("FIRST", "first-value")
    spec = pb.SandboxSpec(
        image=registry.push(layout, "agent/memory:1"),
        limits=pb.Limits(memory_bytes=256 * MIB, disk_bytes=64 * MIB),
        secrets=[pb.SecretUse(name="FIRST", path="/run/secrets/FIRST")],
        start_command=pb.StartCommand(args=["sh", "-c", "echo once >>/tmp/main; sleep 1d"]),
    )
    await control_plane.create("base", spec=spec)
    adder = (
        await agent.start_exec("base", ["sh", "-c", _ADDER], stdin=True).read_until(b"up")
    ).exec_id
    await add(agent, "base", adder, 5, 5)
    await agent.run("base", ["nc", "-ll", "-p", "80", "-e", "cat"], detach=True)
    await agent.sh("base", "until netstat -ltn | grep -q :80; do sleep 0.1; done; echo old >/tmp/f")
    connection = await PortConnection(agent.stub, "base", 80).connect()
    saved = await save(agent, "base", "base")
    assert saved.disk_bytes == 64 * MIB
    assert saved.why_no_memory == ""
    assert saved.memory_format.endswith("/2")

    # The original goes on, with its connections. What it does now is not in the snapshot.
    await connection.send(b"still")
    assert await connection.receive() == b"still"
    await add(agent, "base", adder, 100, 105)
    await agent.sh("base", "echo new >/tmp/f")
    await control_plane.delete("base", grace_s=0)
    return Base(saved.spec, adder)


def blob_of(agent: AgentProcess, snapshot: snapshot_pb2.Snapshot) -> Blob:
    return Blob(f"{agent.data_dir}/store/chunks/blobs/{snapshot.layers[0].blob}")


def chunks_of(agent: AgentProcess, snapshot: snapshot_pb2.Snapshot) -> Iterator[bytes]:
    blob = blob_of(agent, snapshot)
    return (blob.read(number) or b"" for number in range(blob.index.count))


def damage_state(blob: Blob) -> None:
    state = Path(blob.path, blob.index.name(blob.index.content_chunks + 1))
    status = state.stat()
    state.unlink()  # other snapshots can have this chunk too
    state.write_bytes(b"\xff" * status.st_size)
    os.utime(state, ns=(status.st_mtime_ns,) * 2)


def is_read_only(device: str) -> bool:
    return Path("/sys/block", Path(device).name, "ro").read_text() == "1\n"


def own_bytes(agent: AgentProcess, sandbox: str) -> int:
    """Return the memory of QEMU that is not that of a file."""
    status = Path(f"/proc/{find_qemu(agent, sandbox).pid}/status").read_text()
    return 1024 * int(status.partition("RssAnon:")[2].split()[0])


async def test_copies_go_on_with_their_execs_and_have_their_own_names_secrets_and_clocks(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    control_plane.put_secret("SECOND", "second-value")
    spec = base.spec()
    spec.secrets[0].name = "SECOND"
    spec.secrets[0].path = "/run/secrets/SECOND"
    for name, number in (("one", 10), ("two", 20)):
        await control_plane.create(name, spec=spec)
        output = await add(agent, name, base.adder, number, 5 + number)
        assert output == b"up\n5 kept\n%d kept\n" % (5 + number)
        began_s = time.time()
        script = "date +%s; hostname; cat /etc/hostname /tmp/f /tmp/main /run/secrets/*"
        now, *found = (await agent.sh(name, script)).split()
        assert found == [name, name, "old", "once", "second-value"]
        assert began_s - 2 < int(now) < time.time() + 1
        await agent.sh(name, f"echo {name} >/tmp/f")
    # The connection of the original has ended in the copy, and its port takes new ones.
    await agent.sh("one", "while netstat -tn | grep -q ESTABLISHED; do sleep 0.1; done")
    connection = await PortConnection(agent.stub, "one", 80).connect()
    await connection.send(b"new")
    assert await connection.receive() == b"new"
    attached = agent.attach("two", base.adder)
    await attached.send(stdin_eof={})
    assert (await attached.result()).code == 9

    # A stop ends the programs, and the next start is a boot.
    await control_plane.halt("one", grace_s=0)
    assert [*(agent.data_dir / "sandboxes/one").glob("saved-*")] == []
    await control_plane.start_again("one")
    await agent.sh("one", "until [ $(wc -l </tmp/main) = 2 ]; do sleep 0.1; done")
    assert await agent.sh("one", "cat /tmp/f; pidof nc") == "one"


async def test_each_copy_has_other_random_numbers_before_a_program_runs(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    await control_plane.create("dice", spec=base.spec())
    # The kernel has a generator for each CPU.
    await agent.run("dice", ["busybox", "taskset", "1", "sh", "-c", _DICE, "dice"], detach=True)
    await agent.sh("dice", "until [ -s /dev/shm/dice ]; do sleep 0.1; done")
    # The kernel also reseeds by itself. If that is due when it is saved, the copies differ anyway.
    snapshots = [await save(agent, "dice", f"dice{k}") for k in range(4)]
    await control_plane.delete("dice", grace_s=0)
    for k, saved in enumerate(snapshots):
        rolled = []
        more = []
        for name in (f"left{k}", f"right{k}"):
            await control_plane.create(name, spec=saved.spec)
            script = "cd /dev/shm; until [ -e more ]; do sleep 0.1; done; cat dice"
            rolled.append([line.split()[1] for line in (await agent.sh(name, script)).splitlines()])
            more.append(
                set((await agent.sh(name, "busybox od -An -tx4 /dev/shm/more")).splitlines())
            )
            await control_plane.delete(name, grace_s=0)
        assert rolled[0][-1] not in rolled[1]
        assert len(more[0] | more[1]) == 1000
        # It has not gone on under the old name: only the line in progress can have that.
        assert abs(len(rolled[0]) - len(rolled[1])) <= 1
        saved_lines = max(0, min(map(len, rolled)) - 2)
        assert rolled[0][:saved_lines] == rolled[1][:saved_lines]


async def test_a_copy_gets_a_new_boot_id_and_a_machine_that_wakes_keeps_its_own(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    path = "/proc/sys/kernel/random/boot_id"

    async def copy(name: str, spec: pb.SandboxSpec) -> UUID:
        await control_plane.create(name, spec=spec)
        return UUID(await agent.sh(name, f"cat {path}"))

    first = await copy("first", base.spec())
    second = await copy("second", base.spec())
    third = await copy("third", (await save(agent, "first", "of-first")).spec)
    assert len({first, second, third}) == 3
    await pause_to_disk(control_plane, "first")
    await wake(control_plane, "first", base.spec())
    assert await agent.sh("first", f"cat {path}") == str(first)
    # Linux refuses this, which rootless containers need, if each /proc has a covered file.
    assert await agent.sh("third", "unshare -rmpf mount -t proc proc /tmp && echo yes") == "yes"
    await agent.sh("third", f"mkdir -p /run/libpod; cat {path} >/run/libpod/alive")
    assert await copy("podman", (await save(agent, "third", "of-third")).spec) == third


async def test_openssl_repeats_its_random_numbers_in_copies_until_the_program_reseeds_it(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry
) -> None:
    image = registry.push(await asyncio.to_thread(debian_image), "agent/openssl:1")
    limits = pb.Limits(memory_bytes=256 * MIB, disk_bytes=64 * MIB)
    await control_plane.create("ssl", spec=pb.SandboxSpec(image=image, limits=limits))
    program = agent.start_exec("ssl", ["python3", "-c", _OPENSSL], stdin=True)
    exec_id = (await program.read_until(b"up")).exec_id
    saved = await save(agent, "ssl", "ssl")
    numbers = []
    for name in ("ssl-left", "ssl-right"):
        await control_plane.create(name, spec=saved.spec)
        attached = agent.attach(name, exec_id)
        await attached.send(stdin=b"\n")
        numbers.append((await attached.read_until(b"done")).stdout.split()[1:3])
    assert [left == right for left, right in zip(*numbers, strict=True)] == [True, False]


async def test_copies_share_the_saved_memory_and_a_new_snapshot_differs_only_by_the_changes(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    await control_plane.create("full", spec=base.spec())
    fill = (
        "head -c 1m /dev/urandom >/dev/shm/1; cd /dev/shm; for i in $(seq 2 60); do cp 1 $i; done"
    )
    digest = await agent.sh("full", f"{fill}; cat /dev/shm/* | md5sum")
    first = await save(agent, "full", "full")
    full_bytes = own_bytes(agent, "full")
    await control_plane.delete("full", grace_s=0)

    await control_plane.create("shares", spec=first.spec)
    assert await agent.sh("shares", "cat /dev/shm/* | md5sum") == digest
    assert own_bytes(agent, "shares") < full_bytes - 40 * MIB
    qemu = find_qemu(agent, "shares")
    (mapped,) = (each for each in qemu.memory_maps() if each.path.startswith("/dev/loop"))
    assert mapped.rss > 60 * MIB
    # A QEMU that was taken over cannot change what the others have mapped.
    assert is_read_only(mapped.path)

    await remove(agent, "full")  # the copy does not need the snapshot
    before = psutil.Process(agent.pid).io_counters().read_chars
    second = await save(agent, "shares", "shares")
    read_bytes = psutil.Process(agent.pid).io_counters().read_chars - before
    assert max(second.added_bytes, read_bytes) < second.data_bytes - 40 * MIB
    await control_plane.create("third", spec=second.spec)
    assert await agent.sh("third", "cat /dev/shm/* | md5sum") == digest


async def test_a_paused_machine_is_saved_and_stays_paused(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    await control_plane.create("paused", spec=base.spec())
    await add(agent, "paused", base.adder, 1, 6)
    await pause(control_plane, "paused")
    saved = await save(agent, "paused", "paused")
    assert find_qemu(agent, "paused").status() == psutil.STATUS_DISK_SLEEP or is_frozen(agent)
    await resume(control_plane, "paused")
    await add(agent, "paused", base.adder, 1, 7)
    await agent.sh("paused", "echo can-write >/tmp/f")
    await control_plane.create("awake", spec=saved.spec)
    await add(agent, "awake", base.adder, 2, 8)


def is_frozen(agent: AgentProcess) -> bool:
    events = (Path(each, "cgroup.events") for each in agent.cgroups("paused"))
    return any(each.exists() and "frozen 1" in each.read_text() for each in events)


async def test_a_machine_goes_on_if_its_agent_is_killed_while_it_stands_still(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    await control_plane.create("held", spec=base.spec())
    processes = map(psutil.Process, cgroup_pids(agent, "held"))
    (helper,) = (each for each in processes if each.name() == "prism-memory")
    helper.suspend()  # so the save waits after QEMU has stopped

    async def kill() -> None:
        await until(waits_for_copy)
        await agent.kill()

    _, killed = await asyncio.gather(save(agent, "held", "never"), kill(), return_exceptions=True)
    assert killed is None
    helper.resume()
    await agent.start()
    await add(agent, "held", base.adder, 1, 6)
    assert await agent.sh("held", "echo can-write >/tmp/f; cat /tmp/f") == "can-write"


def waits_for_copy() -> bool:
    """Return whether a connection to a helper has not been accepted."""
    lines = Path("/proc/net/unix").read_text().splitlines()
    return any(line.endswith("/copies") and line.split()[5] == "02" for line in lines)


async def test_a_start_repairs_a_damaged_state_from_another_copy(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    await control_plane.create("source", spec=base.spec())
    damaged = await save(agent, "source", "damaged")
    damage_state(blob_of(agent, damaged))
    await control_plane.create("repaired", spec=damaged.spec)
    await add(agent, "repaired", base.adder, 1, 6)


async def test_what_cannot_go_on_is_refused_or_saved_without_memory(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    larger = base.spec()
    with_volume = base.spec()
    larger.limits.memory_bytes *= 2
    with_volume.volumes.add(path="/v", volume_id="vol", size_bytes=32 * MIB)
    for name, spec, text in (("larger", larger, "256 MiB"), ("other", with_volume, "volumes")):
        control_plane.assign(name, spec=spec)
        assert text in (await control_plane.wait_for(name, FAILED)).message

    await control_plane.create("sb", spec=base.spec())
    files = await save(agent, "sb", "files", without_memory=True)
    assert files.memory_format == ""
    assert blob_of(agent, files).index.device_bytes == 64 * MIB
    with_volume.image = files.spec.image
    await control_plane.create("volume", spec=with_volume)
    assert await agent.sh("volume", "cat /tmp/f; pidof nc") == "old"
    explained = await save(agent, "volume", "explained")
    assert explained.memory_format == ""
    assert "a volume" in explained.why_no_memory


async def test_a_snapshot_boots_without_its_memory_and_copies_get_their_own_private_address(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    spec = base.spec()
    spec.MergeFrom(member("net", "own"))  # the saved machine had no network
    spec.without_memory = True
    await control_plane.create("first", spec=spec)
    assert await agent.sh("first", "cat /tmp/f; pidof nc") == "old"
    await agent.run("first", ["nc", "-ll", "-p", "80", "-e", "cat"], detach=True)
    await agent.sh("first", "until netstat -ltn | grep -q :80; do sleep 0.1; done")
    await agent.run("first", ["sh", "-c", "sleep 1d | nc own 80"], detach=True)
    await agent.sh("first", "until netstat -tn | grep -q ESTABLISHED; do sleep 0.1; done")
    saved = (await save(agent, "first", "member")).spec
    show = "ip -o -4 addr show lo | grep -o '198[0-9./]*'; netstat -tn | grep -c ESTABLISHED"
    for name, network, expected in (
        ("second", "net", ["198.18.1.2/32", "0"]),
        ("same", "other", ["198.18.1.1/32", "2"]),
        ("outside", "", ["0"]),
    ):
        saved.ClearField("network")
        if network:
            saved.MergeFrom(member(network, name))
        await control_plane.create(name, spec=saved)
        assert (await agent.sh(name, show)).split() == expected


async def test_a_machine_in_its_own_disk_is_used_up_and_is_saved_again_by_its_changes(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    await control_plane.create("own", spec=base.spec())
    disk = agent.data_dir / "sandboxes/own/disk"
    size = pb.WindowSize(rows=24, columns=80)
    shell = agent.start_exec("own", ["sh", "-c", "echo up; cat"], stdin=True, terminal=size)
    shell_id = (await shell.read_until(b"up")).exec_id
    for total in (6, 7, 8):
        before = psutil.Process(agent.pid).io_counters().write_chars
        await pause_to_disk(control_plane, "own")
        written_bytes = psutil.Process(agent.pid).io_counters().write_chars - before
        assert find_saved(disk) is not None
        assert cgroup_pids(agent, "own") == []
        if total == 7:
            await kill_and_restart(agent, control_plane)
        await wake(control_plane, "own", base.spec())
        assert find_saved(disk) is None
        await add(agent, "own", base.adder, 1, total)
        shell = agent.attach("own", shell_id)
        await shell.send(stdin=b"round %d\n" % total)
        await shell.read_until(b"round %d\r\nround %d\r\n" % (total, total))
    assert written_bytes < disk.stat().st_blocks * 512 / 2

    # A snapshot has the changes since then, and one without memory has nothing of it.
    await control_plane.create("copy", spec=(await save(agent, "own", "own")).spec)
    await add(agent, "copy", base.adder, 1, 9)
    files = await save(agent, "own", "own-files", without_memory=True)
    assert b"first-value" in disk.read_bytes()
    assert not any(b"first-value" in each for each in chunks_of(agent, files))
    await control_plane.halt("own", grace_s=0)
    assert b"first-value" not in disk.read_bytes()


async def test_a_machine_is_saved_only_when_it_has_all_input_of_its_commands(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    await control_plane.create("reader", spec=base.spec())
    script = "read line; echo up; until [ -e /tmp/go ]; do sleep 0.1; done; "
    script += "head -c 180000 | wc -c; cat"
    command = agent.start_exec("reader", ["sh", "-c", script], stdin=True)
    # The guest has space for 128 KiB.
    await command.send(stdin=b"\n" + bytes(180_000))
    await command.read_until(b"up")
    assert "has not read all its input" in (await failure(save(agent, "reader", "early"))).message
    control_plane.set_desired("reader", agent_pb2.DESIRED_STATE_SAVED)
    await control_plane.wait(lambda: "all its input" in str(control_plane.reports["reader"]))
    control_plane.set_desired("reader", agent_pb2.DESIRED_STATE_RUNNING)
    await control_plane.wait_for("reader", READY)
    await agent.sh("reader", "touch /tmp/go")
    await command.read_until(b"180000")
    assert (await save(agent, "reader", "late")).memory_format


async def test_a_disk_on_a_snapshot_keeps_its_changes_when_it_grows_is_saved_and_is_restored(
    agent: AgentProcess, control_plane: FakeControlPlane, base: Base
) -> None:
    show = "sync; echo 3 >/proc/sys/vm/drop_caches; md5sum /data/*"
    await control_plane.create("writer", spec=base.spec())
    await agent.sh(
        "writer", "mkdir /data; for n in a b c; do head -c 3m /dev/urandom >/data/$n; done"
    )
    first = await save(agent, "writer", "first")
    before = await agent.sh("writer", show)

    await control_plane.create("changer", spec=first.spec)
    disk = agent.data_dir / "sandboxes/changer/disk"
    assert disk.stat().st_blocks * 512 < 3 * MIB
    change = "echo x 1<>/data/a; rm /data/b; echo d >/data/d"
    after = await agent.sh("changer", f"{change}; {show}")
    await control_plane.halt("changer", grace_s=0)
    larger = first.spec
    larger.limits.disk_bytes = 128 * MIB
    control_plane.assign("changer", spec=larger, epoch=2)
    await control_plane.wait_for("changer", READY)
    last = await agent.sh("changer", f"head -c 70m /dev/zero >/zeros && rm /zeros && {show}")
    assert before != after == last

    await control_plane.halt("changer", grace_s=0)
    second = await save(agent, "changer", "second")
    same = await save(agent, "changer", "same")
    assert second.added_bytes < 8 * MIB
    assert same.added_bytes == 0
    assert same.layers == second.layers
    await control_plane.create("reader", spec=second.spec)
    assert await agent.sh("reader", show) == after
    image = await commit(agent, "reader", "of-reader:1")
    await control_plane.create("committed", spec=pb.SandboxSpec(image=image.references[0]))
    assert await agent.sh("committed", show) == after

    await agent.sh("writer", "rm /data/*")
    assert await restore(control_plane, "writer", "first", 2) == ""
    assert await agent.sh("writer", show) == before
