"""The cache is faster than a mirror that takes 100 ms for each answer, and spares it the load."""

import asyncio
import hashlib
import os
import shutil
import time

import psutil
import pytest

from tests.downloads.packages import write_wheel
from tests.rigs.apt import APT
from tests.rigs.downloads import HOST, OTHER, URL, World, run
from tests.rigs.fakes.download_mirror import content
from tests.rigs.fakes.package_mirror import package_mirror

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(600)]

_WHEELS = [f"package{number}" for number in range(20)]
_SCRIPTS = {
    "apt": f"""
        mkdir -p /tmp/apt/archives/partial /tmp/lists/partial; touch /tmp/status
        echo 'deb [trusted=yes] http://{HOST}/redis ./' > /tmp/list; apt-get {APT} update
        apt-get {APT} install -y --no-install-recommends --download-only redis-server
    """,
    "pip": f"""
        python3 -m pip install --trusted-host {HOST} --index-url {URL}/simple --target /tmp/pip \
            {" ".join(_WHEELS)}
    """,
}


def _write(world: World) -> None:
    files = world.directory / "files"
    shutil.copytree(package_mirror("redis-server"), files / "redis")
    for name in _WHEELS:
        write_wheel(files / "simple", name, 1 << 20)
    (files / "large").write_bytes(os.urandom(100 << 20))
    for path in files.rglob("*"):
        os.utime(path, (1e9, 1e9))
    (world.directory / "delay").write_text("0.1")


def _cpu_s(world: World) -> float:
    """Return the CPU time of the agent and its proxy."""
    agent = psutil.Process(world.agents["one"].pid)
    proxies = [it for it in agent.children() if "prism_agent.network.proxy.process" in it.cmdline()]
    return sum(sum(each.cpu_times()[:2]) for each in (agent, *proxies))


async def _measure(world: World, downloads: str, name: str, script: str) -> float:
    async with await world.create(downloads, cpu=2) as sandbox:
        began_s = time.monotonic()
        cpu_s = _cpu_s(world)
        await run(sandbox, script)
        took_s = time.monotonic() - began_s
        print(f"{name}, {downloads}: {took_s:.2f} s; CPU of the node {_cpu_s(world) - cpu_s:.2f} s")
        return took_s


async def test_the_cache_is_faster_than_a_mirror(world: World) -> None:
    await asyncio.to_thread(_write, world)
    print("The mirror sends only Last-Modified:")
    for name, script in (_SCRIPTS | {"100 MiB": f"curl -fsS {URL}/large > /dev/null"}).items():
        for _ in range(2):
            await _measure(world, "cache", name, script.replace(HOST, OTHER))
    print("The mirror sends max-age:")
    (world.directory / "cache-control").write_text("max-age=600")
    for name, url in (("100 MiB", f"{URL}/large"), ("200 requests", f"{URL}/made/small#[1-200]")):
        for _ in range(2):
            await _measure(world, "cache", name, f"curl -fsS '{url}' > /dev/null")
    for name, script in _SCRIPTS.items():
        times = [await _measure(world, it, name, script) for it in ("cache", "direct", "cache")]
        assert times[2] < times[1]


async def test_a_slow_program_has_time_for_its_handshake(world: World) -> None:
    """During the handshake, curl reads the authorities. That is slow with little CPU time."""
    script = f"curl -fsS --cacert <(sleep 20; cat $SSL_CERT_FILE) {URL}/made/slow"
    async with await world.create("cache") as sandbox:
        assert await run(sandbox, script) == "1"


async def test_a_thousand_sandboxes_cause_one_download(world: World) -> None:
    """A hundred run at a time, and the first hundred ask while the download is on its way."""
    path = "/made/thousand"
    size = 1_500_000
    script = f"curl -fsS '{URL}{path}?size={size}&delay=5' | sha256sum"

    async def hundred() -> set[str]:
        nodes = ["one", "two"] * 50
        sandboxes = await asyncio.gather(
            *(world.create("cache", node, cpu=0.02, memory="64MiB") for node in nodes)
        )
        try:
            return set(await asyncio.gather(*(run(each, script) for each in sandboxes)))
        finally:
            await asyncio.gather(*(each.delete() for each in sandboxes))

    for _ in range(10):
        assert await hundred() == {f"{hashlib.sha256(content(path, size)).hexdigest()}  -\n"}
    assert len(world.requests(path)) == 1
