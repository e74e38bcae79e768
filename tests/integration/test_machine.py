"""A sandbox is a machine: it has users, installs packages, runs services, and keeps its files.

The whole cluster runs in a network namespace of its own, whose only way out leads to the mirror.
"""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from tests import needs
from tests.rigs.agent.fixtures import internet
from tests.rigs.fakes.internet import PUBLIC, FakeInternet
from tests.rigs.fakes.package_mirror import package_mirror
from tests.rigs.image_builder import debian_image
from tests.rigs.prismctl_up import LocalDaemons
from tests.rigs.registry import Registry, write_settings

__all__ = ["internet"]

_MIRROR_PORT: Final = 8080
#: Shell commands of an administrator, run in this order, and their output.
_COMMANDS: Final = {
    "useradd -m -G users ann && id -nG ann": "ann users",
    "su - ann -c 'id -un; pwd'": "ann\n/home/ann",
    "echo 'ann ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ann; su ann -c 'sudo id -u'": "0",
    "echo ann:secret | chpasswd && getent shadow ann | cut -d$ -f2": "y",
    "su ann -c 'ping -c 1 127.0.0.1' | grep -o '1 received'": "1 received",
    "touch /f; chown 1234:ann /f; chmod 4755 /f; stat -c '%u %G %a' /f": "1234 ann 4755",
    # sshd and others lock their helpers up in an empty directory.
    "chroot --userspec=ann / id -u": "1000",
    "su ann -c 'chroot / true' 2>&1 | grep -o 'not permitted'": "not permitted",
    "setarch -R echo same addresses": "same addresses",
    "mkfifo /pipe && echo a > /dev/stdout && test -e /dev/fd/0 && echo b": "a\nb",
}


async def _sandbox(cluster: LocalDaemons, *arguments: str) -> str:
    """Run `prismctl sandbox`, and return its output."""
    return await asyncio.to_thread(cluster.prismctl, "sandbox", *arguments)


@asynccontextmanager
async def _forwarded(cluster: LocalDaemons, name: str, port: int) -> AsyncIterator[str]:
    """Run `prismctl sandbox forward` for the block; the value is its local address."""
    process = await asyncio.create_subprocess_exec(  # noqa: TID251
        *cluster.argv,
        *(f"--api={cluster.api}", "sandbox", "forward", name, f"0:{port}"),
        env=cluster.environment,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    assert process.stdout is not None
    try:
        line = (await process.stdout.readline()).decode()
        assert f" -> {name}:{port}" in line, line
        yield line.split()[0]
    finally:
        process.terminate()
        await process.communicate()


@pytest.fixture
async def image(internet: FakeInternet, registry: Registry) -> str:
    """Return a Debian in a registry, with an address that works on the fake host."""
    name = await asyncio.to_thread(lambda: registry.push(debian_image(), "machine/debian:1"))
    return name.replace(registry.address, await internet.bridge(False, registry.address))


@pytest.fixture
async def cluster(
    internet: FakeInternet, image: str, tmp_path: Path
) -> AsyncIterator[LocalDaemons]:
    needs.cgroups.check()
    needs.programs("mmdebstrap", "dpkg-scanpackages").check()
    registries = write_settings(tmp_path / "registries.toml", image.partition("/")[0])
    prefix = ("nsenter", f"--net=/run/netns/{internet.host_netns}", "--")
    made = LocalDaemons(
        tmp_path / "run", prefix=prefix, PRISM_EGRESS="1", PRISM_REGISTRIES=str(registries)
    )
    try:
        await asyncio.to_thread(made.up)
        yield made
    finally:
        await asyncio.to_thread(made.down)


@pytest.fixture
async def mirror(internet: FakeInternet) -> AsyncIterator[str]:
    """The address of a package mirror on another machine, with redis-server."""
    server = await asyncio.create_subprocess_exec(  # noqa: TID251
        "nsenter",
        f"--net=/run/netns/{internet.internet_netns}",
        "--",
        sys.executable,
        "-u",
        "-m",
        "http.server",
        str(_MIRROR_PORT),
        "--bind",
        PUBLIC,
        cwd=await asyncio.to_thread(package_mirror, "redis-server"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
    )
    assert server.stdout is not None
    assert b"Serving HTTP" in await server.stdout.readline()
    yield f"{PUBLIC}:{_MIRROR_PORT}"
    server.kill()
    await server.communicate()


async def _redis(internet: FakeInternet, address: str, command: str) -> bytes:
    """Send a command to a Redis server on the fake host, and return the answer."""
    host, _, port = (await internet.bridge(True, address)).rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(f"{command}\r\nQUIT\r\n".encode())
    answer = await reader.read()
    writer.close()
    return answer.removesuffix(b"+OK\r\n")


@pytest.mark.timeout(600)  # The first run on a machine downloads Debian and the packages.
async def test_debian_has_users_and_an_installed_database_keeps_its_data_over_a_restart(
    cluster: LocalDaemons, internet: FakeInternet, mirror: str, image: str
) -> None:
    await _sandbox(
        cluster, "create", "db", f"--image={image}", f"--allow={mirror}", "--request-timeout=5m"
    )
    shown = await _sandbox(
        cluster, "exec", "db", "--", "bash", "-c", "exec 2>&1\n" + "\n".join(_COMMANDS)
    )
    assert shown.strip() == "\n".join(_COMMANDS.values())

    install = f"""
        rm -f /etc/apt/sources.list.d/*
        echo 'deb [trusted=yes] http://{mirror} ./' > /etc/apt/sources.list
        apt-get update && apt-get install -y --no-install-recommends redis-server
        stat -c 'owner %U' /var/lib/redis
    """
    assert "owner redis\n" in await _sandbox(cluster, "exec", "db", "--", "sh", "-ec", install)

    script = "service redis-server start && until redis-cli ping | grep PONG; do sleep 0.1; done"
    start = ("exec", "db", "--", "sh", "-c", script)
    await _sandbox(cluster, *start)
    async with _forwarded(cluster, "db", 6379) as address:
        assert await _redis(internet, address, "SET color blue") == b"+OK\r\n"

    await _sandbox(cluster, "stop", "db")  # Redis gets SIGTERM, and writes its data to the disk.
    await _sandbox(cluster, "start", "db")
    await _sandbox(cluster, *start)
    async with _forwarded(cluster, "db", 6379) as address:
        assert await _redis(internet, address, "GET color") == b"$4\r\nblue\r\n"
