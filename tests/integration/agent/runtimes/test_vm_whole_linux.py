"""A virtual machine is a whole Linux. The programs are those of Debian's packages, as they come.

Under emulation each test takes minutes, so only `make vm` runs them.
"""

import zlib
from pathlib import Path

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.limits import MIB
from tests import needs
from tests.integration.agent.snapshot_calls import save
from tests.rigs.agent import file_calls
from tests.rigs.agent.port_connection import PortConnection
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.steps import READY, STOPPED
from tests.rigs.agent.vm import agent, flags
from tests.rigs.fakes import internet as net
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import FakeInternet, InternetAgent, egress
from tests.rigs.image_builder import busybox_image, chromium_image, file, layer, whole_linux_image
from tests.rigs.registry import Registry, write_settings

__all__ = ["agent", "flags"]

pytestmark = [needs.time_for_vms, pytest.mark.timeout(1800)]

#: dockerd waits only 15 s for a containerd that it starts itself, which is short for emulation.
START_DOCKER = """
containerd >/tmp/containerd.log 2>&1 &
until [ -S /run/containerd/containerd.sock ]; do kill -0 $!; sleep 1; done
dockerd >/tmp/dockerd.log 2>&1 &
until [ -S /run/docker.sock ]; do kill -0 $! || ! tail /tmp/dockerd.log; sleep 1; done
"""
#: An image with a server, to build without a registry.
CONTEXT = """
mkdir /tmp/context && cd /tmp/context && cp /bin/busybox .
printf '%s\\n' 'FROM scratch' 'COPY busybox /bin/' \\
  'RUN ["/bin/busybox", "--install", "-s", "/bin"]' > Dockerfile
"""
#: Says what a container reaches, and its limit. Then it serves that text.
SERVER = f"""
nc good.example.org 80 </dev/null >/seen; nc {net.OTHER} 80 </dev/null || echo " refused" >>/seen
cat /sys/fs/cgroup/memory.max >>/seen; exec nc -ll -p 80 -e cat /seen
"""
WAIT_FOR_SYSTEMD = "until systemctl list-jobs >/dev/null 2>&1; do sleep 1; done;"
#: `second` needs more time to stop, but `first` must wait for it.
UNIT = """
[Unit]
After={after}
[Service]
ExecStart=sleep infinity
ExecStop=sh -c '[ {name} = first ] || sleep 2; echo {name} >>/stopped'
"""
#: Its script sets the colour, and shows what the kernel says of its process at that time.
PAGE = """<body><script>
document.body.style.background = "rgb(1, 2, 3)";
const request = new XMLHttpRequest();
request.open("GET", "/cgi-bin/renderer", false);
request.send();
document.body.append(request.responseText);
</script>"""
RENDERER = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
cd "$(dirname "$(grep -l 'type=[r]enderer' /proc/[0-9]*/cmdline | head -n 1)")"
for kind in user pid net; do [ ns/$kind -ef /proc/self/ns/$kind ] || echo own-$kind; done
grep -E '^(Uid|Seccomp):' status
echo files: $(ls root/)
"""


@pytest.fixture
def image(registry: Registry) -> str:
    return registry.push(whole_linux_image(), "agent/whole-linux:1")


async def check(agent: AgentProcess, script: str, user: str = "") -> str:
    """Run a script that must succeed, and return its output."""
    result = await agent.run("sb", ["sh", "-ec", script], user=user)
    assert result.code == 0, (result.stdout + result.stderr).decode()
    return result.stdout.decode().strip()


async def read_port(agent: AgentProcess, port: int) -> str:
    return (await (await PortConnection(agent.stub, "sb", port).connect()).receive_all()).decode()


async def create(control_plane: FakeControlPlane, spec: pb.SandboxSpec, mib: int = 1024) -> None:
    """Create `sb` by what it needs, and not by the name of a runtime."""
    spec.privileged = True
    spec.limits.memory_bytes = mib * MIB
    control_plane.assign("sb", spec=spec)
    assert (await control_plane.wait_for("sb", READY, timeout_s=600)).runtime == "vm"


async def test_an_image_without_modprobe_gets_modules_and_storage_for_containers(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    layers = [layer([file("var/lib/docker/of-image", "kept")])]
    image = registry.push(busybox_image(tmp_path / "layout", layers=layers), "agent/modules:1")
    await create(control_plane, pb.SandboxSpec(image=image), mib=128)
    script = """
    ip link add one type veth; ip link add two type bridge; : </dev/net/tun; : </dev/loop-control
    cd /var/lib/docker; mkdir low up work top
    mount -t overlay -o lowerdir=low,upperdir=up,workdir=work none top; cat of-image >top/new
    cut -d ' ' -f 1 /proc/modules
    """
    wanted = {"veth", "bridge", "tun", "loop"}
    assert not wanted & set((await check(agent, "cat /proc/modules")).split())
    assert wanted <= set((await check(agent, script)).split())
    # Programs in cgroups of their own still have the sandbox's limits.
    script = (
        "cd /sys/fs/cgroup; mkdir own; echo $$ >own/cgroup.procs; rmdir init.scope; tail /dev/zero"
    )
    assert (await agent.run("sb", ["sh", "-ec", script])).exit.reason == "OUT_OF_MEMORY"
    await control_plane.halt("sb")
    await control_plane.start_again("sb")
    assert await check(agent, "cat /var/lib/docker/up/new") == "kept"


async def test_neither_storage_for_containers_nor_an_init_system_hides_a_mount(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    paths = ("/var/lib/containers/storage", "/run/app/data", "/run/app/data/in", "/run/.hidden")
    control_plane.put_secret("KEY", "value")
    spec = pb.SandboxSpec(mounts=[pb.Mount(path=each) for each in paths])
    spec.secrets.add(name="KEY", path="/run/secrets/KEY")
    await create(control_plane, spec, mib=256)
    await check(agent, "cp /bin/sh /tmp/systemd")
    script = f"""
    for path in {" ".join(paths)}; do mountpoint -q $path || echo $path; done
    echo $$; cat /run/secrets/KEY
    """
    result = await agent.run("sb", ["/tmp/systemd", "-c", script])
    assert result.stdout.decode() == "1\nvalue"


async def test_programs_use_mounts_fuse_and_user_namespaces(
    agent: AgentProcess, control_plane: FakeControlPlane, image: str
) -> None:
    await create(control_plane, pb.SandboxSpec(image=image))
    script = """
    truncate -s 8M /disk; mkfs.ext4 -q /disk; mount -o loop /disk /mnt; echo in-loop >/mnt/file
    bindfs /mnt /media; findmnt -no FSTYPE /media
    modprobe br_netfilter; cat /proc/sys/net/bridge/bridge-nf-call-iptables
    """
    assert await check(agent, script) == "fuse\n1"
    assert await file_calls.read(agent, "sb", "/media/file") == b"in-loop\n"
    script = """
    unshare -Urm sh -ec 'mount -t tmpfs none /opt; id -u'
    bwrap --unshare-all --ro-bind / / --proc /proc --dev /dev sh -c 'echo $$'
    """
    assert await check(agent, script, user="1234") == "0\n2"


async def test_chromium_renders_a_page_in_its_own_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry
) -> None:
    image = registry.push(chromium_image(), "agent/chromium:1")
    await create(control_plane, pb.SandboxSpec(image=image))
    await check(agent, "mkdir -p /srv/cgi-bin; useradd -m -u 1234 app")
    await file_calls.write(agent, "sb", "/srv/index.html", PAGE.encode())
    await file_calls.write(agent, "sb", "/srv/cgi-bin/renderer", RENDERER.encode())
    await check(agent, "chmod +x /srv/cgi-bin/renderer; busybox httpd -h /srv")
    script = "chromium-headless-shell --dump-dom --screenshot=/tmp/page.png http://127.0.0.1/"
    shown = " ".join((await check(agent, script, user="app")).partition("</script>")[2].split())
    assert shown.startswith("own-user own-pid own-net Uid: 1234 1234 1234 1234 Seccomp: 2 files: <")
    picture = await file_calls.read(agent, "sb", "/tmp/page.png")
    # The first row begins with its filter, which does not change the first pixel.
    assert zlib.decompressobj().decompress(picture.partition(b"IDAT")[2], 4)[1:] == b"\1\2\3"


@pytest.mark.parametrize("program", ["docker", "podman"])
async def test_containers_are_built_and_run_and_have_the_rules_of_their_sandbox(
    program: str,
    flags: tuple[str, ...],
    internet: FakeInternet,
    control_plane: FakeControlPlane,
    image: str,
    tmp_path: Path,
) -> None:
    control = await internet.bridge(False, control_plane.address)
    flags = (*flags, "--egress", f"--dns-servers={net.PUBLIC}")
    address, _, name = image.partition("/")
    address = await internet.bridge(False, address)
    flags += (f"--registries={write_settings(tmp_path / 'registries', address)}",)
    async with running(InternetAgent(internet, tmp_path / "data", control, *flags)) as agent:
        spec = egress(names=[pb.EgressName(name="good.example.org")])
        spec.image = f"{address}/{name}"
        await create(control_plane, spec)
        if program == "docker":
            await check(agent, START_DOCKER)
        await check(agent, f"{CONTEXT} {program} build -t built .")
        run = f"{program} run -d --name web -m 64m -p 8080:80 built sh -c '{SERVER}'"
        await check(agent, run)
        await check(agent, "until busybox nc 127.0.0.1 8080 </dev/null | grep .; do sleep 1; done")
        assert (await read_port(agent, 8080)).split() == [net.HOST, "refused", str(64 * MIB)]
        mounts = await check(agent, f"{program} exec web cat /proc/mounts")
        assert mounts.startswith("overlay / overlay ")


async def test_systemd_is_process_1_and_stops_its_services_in_order(
    agent: AgentProcess, control_plane: FakeControlPlane, image: str
) -> None:
    control_plane.put_secret("KEY", "value")
    spec = pb.SandboxSpec(image=image, start_command=pb.StartCommand(args=["/sbin/init"]))
    spec.secrets.add(name="KEY", path="/run/secrets/KEY")
    await create(control_plane, spec)
    for name, after in (("first", ""), ("second", "first.service")):
        unit = UNIT.format(name=name, after=after)
        await file_calls.write(agent, "sb", f"/etc/systemd/system/{name}.service", unit.encode())
    # Nothing here needs them, and their start takes long under emulation.
    await check(agent, f"{WAIT_FOR_SYSTEMD} systemctl stop docker containerd")
    script = """
    systemctl daemon-reload; systemctl start first second; cat /proc/1/comm /run/secrets/KEY
    systemd-run -q busybox nc -ll -p 80 -e echo port
    until ss -ltn | grep -q :80; do sleep 1; done
    """
    assert await check(agent, script) == "systemd\nvalue"
    assert await read_port(agent, 80) == "port\n"
    assert await file_calls.read(agent, "sb", "/run/systemd/container") == b"prism\n"

    await control_plane.create("copy", spec=(await save(agent, "sb", "saved")).spec)
    script = "systemctl is-active second; ip link add new type dummy; cat /proc/1/comm"
    assert await agent.sh("copy", script) == "active\nsystemd"
    await control_plane.delete("copy", grace_s=0)

    control_plane.set_desired("sb", agent_pb2.DESIRED_STATE_STOPPED, grace_s=3000)
    await control_plane.wait_for("sb", STOPPED, timeout_s=600)
    await control_plane.start_again("sb")
    assert await check(agent, "cat /stopped") == "second\nfirst"

    # The sandbox goes on without it, as after each start command.
    await agent.run("sb", ["sh", "-c", f"{WAIT_FOR_SYSTEMD} systemctl poweroff"])
    assert (await agent.attach("sb", "main").result()).code == 0
    assert await check(agent, "cat /proc/1/comm") != "systemd"
