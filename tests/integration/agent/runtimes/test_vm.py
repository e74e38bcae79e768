"""What only the runtime `vm` promises. `make vm` also runs the suite of all runtimes with it.

A boot takes seconds without KVM. So each test checks much with one machine, and `make test` boots
only one.
"""

import json
import os
import signal
import sys
from pathlib import Path

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.runtime.vm.kernel import find_kernel
from prism_agent.runtime.vm.qemu import ADDRESS
from prism_contract.limits import MIB
from tests import needs
from tests.integration.agent.network.secret_host import HIDDEN, HOST, VALUE, certificate, lines, log
from tests.integration.agent.snapshot_calls import save
from tests.rigs.agent import file_calls
from tests.rigs.agent.port_connection import PortConnection
from tests.rigs.agent.private_networks import FIRST, SERVER, member, serve
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.steps import (
    FAILED,
    READY,
    cgroup_pids,
    failure,
    kill_and_restart,
    mounted_disks,
    wait_until_removed,
)
from tests.rigs.agent.vm import agent, find_qemu, flags
from tests.rigs.fakes import internet as net
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    FakeInternet,
    InternetAgent,
    egress,
    expect,
    probe,
    rule,
)
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.programs import run_program
from tests.rigs.registry import Registry
from tests.rigs.waiting import until

__all__ = ["agent", "certificate", "flags", "log"]

#: Answers on port 80 when it has all data. Port 81 is only for programs of its own sandbox.
ECHO = """
import socket
public, own = socket.create_server(("", 80)), socket.create_server(("127.0.0.1", 81))
print("up", flush=True)
while True:
    with public.accept()[0] as connection, connection.makefile("rb") as data:
        connection.sendall(data.read())
"""
ECHO_CLIENT = """
import os, socket
data, connection = os.urandom(1_000_000), socket.create_connection(("machine", 80))
connection.sendall(data)
connection.shutdown(socket.SHUT_WR)
print(connection.makefile("rb").read() == data)
for port in (81, 82):
    try:
        socket.create_connection(("machine", port)).recv(1)
    except ConnectionError:
        print("reset")
"""
#: SQLite's write-ahead log needs a shared mapping too.
MAPPER = """
import mmap, sqlite3
with open("/shared/f", "rb") as file:
    print(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)[:1].decode())
database = sqlite3.connect("/own/database")
print(*database.execute("pragma journal_mode=wal").fetchone())
database.execute("create table t (c)")
with open("/own/f", "w+b") as file:
    file.truncate(6)
    with mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"mapped"
print(open("/own/f").read())
"""
READER = 'while read line; do stat -c %s /shared/f; echo "<$line>"; done'


def assert_is_jailed(qemu: psutil.Process) -> None:
    proc = Path(f"/proc/{qemu.pid}")
    status = dict(line.split(":\t") for line in (proc / "status").read_text().splitlines())
    assert int(status["CapPrm"], 16) == 0
    assert status["NoNewPrivs"] == "1"
    assert status["Seccomp_filters"] == "4"
    assert min(qemu.uids()) > 65_535
    assert set(qemu.gids()) == {65_534}
    for kind in ("mnt", "pid", "net", "ipc", "uts"):
        assert os.readlink(proc / "ns" / kind) != os.readlink(f"/proc/self/ns/{kind}")
    assert set(os.listdir(proc / "root")) == {"dev", "etc", "lib", "lib64", "proc", "shares", "usr"}
    assert set(os.listdir(proc / "root/dev")) - {"kvm"} == {"null", "random", "urandom"}
    mounts = [line.split() for line in (proc / "mounts").read_text().splitlines()]
    assert [each[1] for each in mounts if not each[3].startswith("ro,")] == []


@pytest.mark.timeout(400)
async def test_a_machine_runs_an_image_in_a_jail_and_the_node_never_mounts_its_disk(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    layers = [layer([file("old"), file("kept", b"kept")]), layer([file(".wh.old")])]
    image = registry.push(busybox_image(tmp_path / "layout", layers=layers), "agent/vm:1")
    control_plane.put_secret("KEY", "the-secret-value")
    spec = pb.SandboxSpec(
        runtime="vm",
        image=image,
        limits=pb.Limits(memory_bytes=128 * MIB, disk_bytes=64 * MIB),
        secrets=[pb.SecretUse(name="KEY", path="/run/secrets/KEY")],
        volumes=[pb.VolumeMount(path="/v", volume_id="vol", size_bytes=32 * MIB, read_only=True)],
    )
    control_plane.assign("sb", spec=spec)
    await control_plane.wait_for("sb", READY, timeout_s=300)  # a boot on a busy machine
    script = "uname -r; cat /kept /run/secrets/KEY; ls /old 2>/dev/null; cat; exit 7"
    result = await agent.run("sb", ["sh", "-c", script], stdin=b" in")
    version = str(find_kernel()).rpartition("vmlinuz-")[2]
    assert result.stdout.decode() == f"{version}\nkeptthe-secret-value in"
    assert result.code == 7
    content = os.urandom(300_000)
    await file_calls.write(agent, "sb", "/tmp/f", content)
    assert (await agent.run("sb", ["cat", "/tmp/f"], user="1234")).stdout == content
    assert "/tmp/f" in await agent.changed_paths("sb")
    await agent.run("sb", ["nc", "-ll", "-p", "80", "-e", "echo", "port"], detach=True)
    await agent.sh("sb", "until netstat -ltn | grep -q :80; do sleep 0.1; done")
    assert await (await PortConnection(agent.stub, "sb", 80).connect()).receive_all() == b"port\n"
    assert_is_jailed(find_qemu(agent, "sb"))

    # Root can write the raw bytes of its disk, but not the header before them.
    raw = "mknod /dev/own b 254 0 && head -c 1024 /dev/urandom | dd of=/dev/own conv=fsync"
    assert (await agent.run("sb", ["sh", "-c", raw])).code == 0
    disk = agent.data_dir / "sandboxes/sb/disk"
    # A QEMU that was taken over could.
    with disk.open("r+b") as own:
        assert own.read(len(GUEST_HEADER)) == GUEST_HEADER
        os.pwrite(own.fileno(), bytes(len(GUEST_HEADER)), 0)
    saved = await save(agent, "sb", "saved")
    control_plane.assign("copy", spec=pb.SandboxSpec(runtime="namespaces", image=saved.spec.image))
    refused = await control_plane.wait_for("copy", FAILED)
    assert "the disk of a virtual machine" in refused.message
    assert mounted_disks(agent.data_dir / "sandboxes") == []

    with disk.open("r+b") as own:
        own.write(bytes(len(GUEST_HEADER)))
    await agent.sh("sb", "echo written-just-before-the-stop > /tmp/last")
    await control_plane.halt("sb", grace_s=0)
    data = disk.read_bytes()
    assert data.startswith(GUEST_HEADER)
    assert b"written-just-before-the-stop" in data
    assert b"the-secret-value" not in data
    # The agent may have failed to write the header at the end of QEMU.
    with disk.open("r+b") as own:
        own.write(bytes(len(GUEST_HEADER)))
    saved = await save(agent, "sb", "stopped")
    control_plane.assign("late", spec=pb.SandboxSpec(runtime="namespaces", image=saved.spec.image))
    assert "the disk of a virtual machine" in (await control_plane.wait_for("late", FAILED)).message
    await control_plane.delete("sb")
    await wait_until_removed(agent, "sb")


async def test_an_agent_that_has_sandboxes_to_adopt_boots_no_test_machine(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb")
    await kill_and_restart(agent, control_plane)
    assert agent.log.read_text().count("skipped a boot") == 1
    assert [
        each.ready for each in control_plane.registrations[-1].runtimes if each.name == "vm"
    ] == [True]
    await control_plane.halt("sb", grace_s=0)
    await kill_and_restart(agent, control_plane)
    assert agent.log.read_text().count("skipped a boot") == 2


@needs.time_for_vms
async def test_a_machine_goes_on_without_its_agent_and_refuses_what_it_lacks(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("plain")
    assert control_plane.reports["plain"].runtime == "namespaces"
    assert await agent.sh("plain", "echo kept > /opt/file") == ""
    saved = await save(agent, "plain", "plain")
    await control_plane.create("copy", spec=pb.SandboxSpec(runtime="vm", image=saved.spec.image))
    assert await agent.sh("copy", "cat /opt/file") == "kept"

    await control_plane.create("sb", spec=pb.SandboxSpec(runtime="vm"))
    script = "echo up; sleep 1; seq 100000; read x; echo $x"
    so_far = await agent.start_exec("sb", ["sh", "-c", script], stdin=True).read_until(b"up\n")
    await kill_and_restart(agent, control_plane)
    attached = agent.attach("sb", so_far.exec_id)
    await attached.send(stdin=b"after\n")
    numbers = b"".join(b"%d\n" % each for each in range(1, 100_001))
    assert (await attached.result()).stdout == b"up\n" + numbers + b"after\n"
    assert await file_calls.read(agent, "sb", "/etc/hostname") == b"sb\n"
    smaller = pb.Limits(memory_bytes=512 * MIB)
    control_plane.assign("sb", spec=pb.SandboxSpec(runtime="vm", limits=smaller))
    await control_plane.wait(lambda: "after a restart" in control_plane.reports["sb"].message)
    find_qemu(agent, "sb").send_signal(signal.SIGKILL)
    await control_plane.wait(lambda: control_plane.reports["sb"].reason == "SUPERVISOR_DIED")
    assert "not ready" in (await failure(agent.run("sb", ["true"]))).message


@needs.time_for_vms
async def test_rules_names_and_secrets_for_hosts_hold_in_a_machine(
    flags: tuple[str, ...],
    internet: FakeInternet,
    control_plane: FakeControlPlane,
    log: Path,
    tmp_path: Path,
) -> None:
    control = await internet.bridge(False, control_plane.address)
    flags = (*flags, "--egress", f"--dns-servers={net.PUBLIC}")
    async with running(InternetAgent(internet, tmp_path / "data", control, *flags)) as agent:
        await until(lambda: "up" in log.read_text())
        await control_plane.wait_for_registrations(1)
        control_plane.put_secret("KEY", VALUE, "Authorization: Bearer {}")
        spec = egress(
            rule(net.PUBLIC, 80, protocol=net.UDP),
            rule(net.NAMED6, 80),
            names=[pb.EgressName(name="good.example.org")],
        )
        spec.runtime = "vm"
        spec.secrets.add(name="KEY", env="TOKEN", hosts=[HOST])
        await control_plane.create("sb", spec=spec)
        outcomes = {f"tcp/{each}/80": "refused" for each in (net.OTHER, net.METADATA, net.HOST)}
        outcomes |= {f"udp/{net.PUBLIC}/80": net.HOST, f"tcp/{net.NAMED6}/80": net.HOST6}
        outcomes |= {"tcp/good.example.org/80": net.HOST, "tcp/other.example.com/80": "name"}
        await expect(agent, "sb", outcomes)
        assert await agent.sh("sb", f"curl -sS https://{HOST}/curl") == HIDDEN
        assert f"/curl Bearer {VALUE}" in lines(log)


@needs.time_for_vms
async def test_other_sandboxes_of_a_private_network_and_a_machine_reach_each_other(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    spec = member("net", "machine")
    spec.runtime = "vm"
    await control_plane.create("machine", spec=spec)
    await control_plane.create("plain", spec=member("net", "plain"))
    await serve(agent, "plain")
    await agent.start_exec("machine", ["python3", "-c", ECHO]).read_until(b"up")
    await expect(agent, "machine", {"tcp/plain/80": FIRST, "udp/plain/80": FIRST})
    await kill_and_restart(agent, control_plane)
    result = await agent.python("plain", ECHO_CLIENT, timeout_s=120)
    assert result.stdout == b"True\nreset\nreset\n"
    assert result.stderr == b""


@needs.time_for_vms
async def test_a_machine_reaches_its_own_name_alone_and_with_others(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    spec = member("net", "own")
    spec.runtime = "vm"
    await control_plane.create("machine", spec=spec)
    await serve(agent, "machine")
    outcomes = {"tcp/own/80": FIRST, "udp/own/80": FIRST, "tcp/own/99": "refused"}
    alone = await probe(agent, "machine", *outcomes)
    await control_plane.create("plain", spec=member("net", "plain"))
    assert alone == outcomes
    assert await probe(agent, "machine", *outcomes) == outcomes
    on_own_name = SERVER.replace('("", 80)', '("own", 81)')
    await agent.start_exec("machine", ["python3", "-c", on_own_name]).read_until(b"up")
    await expect(agent, "plain", {"tcp/own/80": ADDRESS, "tcp/own/81": FIRST})


@needs.time_for_vms
async def test_a_machine_maps_files_of_volumes_sees_changes_at_once_and_names_a_killed_server(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    shared = pb.VolumeMount(path="/shared", volume_id="shared", size_bytes=32 * MIB)
    own = pb.VolumeMount(path="/own", volume_id="own", size_bytes=32 * MIB)
    await control_plane.create("writer", spec=pb.SandboxSpec(volumes=[shared]))
    await agent.sh("writer", "echo 0 >/shared/f")
    shared.read_only = True
    await control_plane.create("sb", spec=pb.SandboxSpec(runtime="vm", volumes=[shared, own]))
    result = await agent.python("sb", MAPPER, timeout_s=120)
    assert result.stderr == b""
    assert result.stdout == b"0\nwal\nmapped\n"

    reader = agent.start_exec("sb", ["sh", "-c", READER], stdin=True)
    for size in range(2, 6):
        await agent.sh("writer", f"printf %{size}s >/shared/f")
        await reader.send(stdin=b"%d\n" % size)
        await reader.read_until(b"<%d>" % size)
    await reader.send(stdin_eof={})
    assert (await reader.result()).stdout == b"2\n<2>\n3\n<3>\n4\n<4>\n5\n<5>\n"

    processes = map(psutil.Process, cgroup_pids(agent, "sb"))
    next(each for each in processes if each.name() == "virtiofsd").kill()
    await control_plane.wait(lambda: control_plane.reports["sb"].reason == "SUPERVISOR_DIED")
    start_log = (agent.data_dir / "sandboxes/sb/start.log").read_text()
    assert "the file server virtiofsd has ended with signal 9" in start_log


@needs.time_for_vms
def test_emulation_is_used_only_on_request(flags: tuple[str, ...]) -> None:
    environment = {name: value for name, value in os.environ.items() if "PRISM" not in name}
    command = [sys.executable, "-c", "from prism_agent.main import main; main()", "--probe", *flags]
    done = run_program(*command, env=environment)
    (status,) = (each for each in map(json.loads, done.stdout.splitlines()) if each["name"] == "vm")
    if status["ready"]:
        assert status["version"].endswith("kvm")
    else:
        assert "kvm does not work" in status["message"]
        assert "--vm-accelerator=emulation" in status["message"]
