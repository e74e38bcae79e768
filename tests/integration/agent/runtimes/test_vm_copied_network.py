"""The network of a machine that goes on from a snapshot. Only `make vm` runs this."""

import io
import os
import socket
import tarfile
from pathlib import Path

from prism.image.v1 import image_pb2

from prism_agent.linux.network_namespace import open_socket
from prism_agent.runtime.vm import qemu
from prism_contract.limits import MIB
from tests import needs
from tests.integration.agent.snapshot_calls import save
from tests.rigs.agent.process import MAIN, running
from tests.rigs.agent.vm import WITHOUT_TEST, flags
from tests.rigs.fakes import internet as net
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import FakeInternet, InternetAgent, egress, rule
from tests.rigs.image_builder import busybox_image

__all__ = ["flags"]


async def import_image(agent: InternetAgent, layout: Path) -> str:
    """Give the agent an image. It cannot reach the registry of the tests."""
    archive = io.BytesIO()
    name = "agent/copied:1"
    step = 1 << 20
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(layout, ".")
    data = archive.getvalue()
    parts = (data[at : at + step] for at in range(0, len(data), step))
    await agent.images.ImportImage(
        image_pb2.ImportImageRequest(image=name, data=it) for it in parts
    )
    return name


@needs.time_for_vms
async def test_connections_to_the_outside_end_in_a_copy_which_has_its_own_rules(
    flags: tuple[str, ...], internet: FakeInternet, control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    control = await internet.bridge(False, control_plane.address)
    agent = InternetAgent(internet, tmp_path / "data", control, *flags, "--egress")
    agent.program = f"{WITHOUT_TEST}\n{MAIN}"
    namespace = os.open(f"/run/netns/{internet.internet_netns}", os.O_RDONLY)
    silent = await open_socket(namespace, socket.AF_INET6)
    os.close(namespace)
    with silent:
        silent.bind(("::", 81))
        silent.listen()
        async with running(agent):
            await control_plane.wait_for_registrations(1)
            spec = egress(rule(net.PUBLIC, 80), rule(net.PUBLIC, 81), rule(net.PUBLIC6, 81))
            spec.runtime = "vm"
            spec.limits.memory_bytes = 256 * MIB
            spec.image = await import_image(agent, busybox_image(tmp_path / "layout"))
            await control_plane.create("sb", spec=spec)
            addresses = await agent.sh("sb", "ip -6 addr show scope global")
            assert "fd50" in addresses
            assert "tentative" not in addresses
            await agent.run("sb", ["nc", "-ll", "-p", "80", "-e", "cat"], detach=True)
            await agent.sh("sb", "until netstat -ltn | grep -q :80; do sleep 0.1; done")
            # These only read, so they would never notice that nobody is at the other end.
            readers = {}
            for address, port in ((net.PUBLIC, 81), (net.PUBLIC6, 81), (qemu.ADDRESS, 80)):
                command = ["nc", address, str(port), "-e", "sh", "-c", "cat 2>/tmp/$0", address]
                readers[address] = (await agent.run("sb", command, detach=True)).exec_id
            count = "netstat -tn | grep -c ESTABLISHED"
            await agent.sh("sb", f"until [ $({count}) = 4 ]; do sleep 0.1; done")
            saved = await save(agent, "sb", "saved")

            saved.spec.network.CopyFrom(egress(rule(net.OTHER, 80)).network)
            await control_plane.create("copy", spec=saved.spec)
            for address in (net.PUBLIC, net.PUBLIC6):
                assert (await agent.attach("copy", readers[address]).result()).code == 1
                assert "abort" in await agent.sh("copy", f"cat /tmp/{address}")
            assert await agent.sh("copy", count) == "2"
            assert await agent.sh("sb", count) == "4"
            for name, allowed, other in (
                ("sb", net.PUBLIC, net.OTHER),
                ("copy", net.OTHER, net.PUBLIC),
            ):
                assert await agent.sh(name, f"nc {allowed} 80") == net.HOST
                assert "refused" in await agent.sh(name, f"nc {other} 80")
