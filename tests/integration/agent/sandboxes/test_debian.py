"""Administration of a Debian sandbox works as in a container."""

import shlex
from typing import Final

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_gateway.e2b.templates.recipes import _ADD_USER
from tests.image_builder import debian_image
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.sandboxes.test_main_process import pytestmark
from tests.registry import Registry

__all__ = ["pytestmark"]

#: Shell commands, run in this order, and their output.
_COMMANDS: Final = (
    ("useradd -m -G users ann && id -nG ann", "ann users"),
    ("su - ann -c 'id -un; pwd'", "ann\n/home/ann"),
    ("echo 'ann ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ann; su ann -c 'sudo id -u'", "0"),
    ("echo ann:secret | chpasswd && getent shadow ann | cut -d$ -f2", "y"),
    ("su ann -c 'ping -c 1 127.0.0.1' | grep -o '1 received'", "1 received"),
    ("touch /f; chown 1234:ann /f; chmod 4755 /f; stat -c '%u %G %a' /f", "1234 ann 4755"),
    # The user of E2B's templates.
    (f"sh -c {shlex.quote(_ADD_USER)}; su user -c 'sudo id -u'", "0"),
    # sshd and others lock their helpers up in an empty directory.
    ("chroot --userspec=ann / id -u", "1000"),
    ("su ann -c 'chroot / true' 2>&1 | grep -o 'not permitted'", "not permitted"),
    ("setarch -R echo same addresses", "same addresses"),
    ("mkfifo /pipe && echo a > /dev/stdout && test -e /dev/fd/0 && echo b", "a\nb"),
)


@pytest.mark.timeout(300)  # The first test of a machine that uses this image builds it.
async def test_users_rights_and_devices(
    agent: AgentProcess, control_plane: FakeControlPlane, registry: Registry
) -> None:
    image = registry.push(debian_image(), "agent/debian:1")
    await control_plane.create("sb-1", spec=sandbox_pb2.SandboxSpec(image=image))
    for command, output in _COMMANDS:
        result = await agent.run("sb-1", ["bash", "-c", command])
        shown = (result.stdout.decode().strip(), result.stderr.decode())
        assert shown == (output, ""), command
