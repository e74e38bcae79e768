"""Unchanged programs download through the cache, record, and replay a year later."""

import asyncio
import shlex
import shutil
from pathlib import Path

import pytest
import pytest_asyncio

from tests import needs
from tests.downloads.packages import write_packages
from tests.downloads.scripts import PROGRAMS, SCRIPTS, SIGNED, Script
from tests.rigs.apt import apt_script
from tests.rigs.downloads import URL, World, run
from tests.rigs.image_builder import cached
from tests.rigs.programs import run_program

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(400)]

#: It moves the clock of programs that use the C library, unlike Go.
_NEXT_YEAR = (
    "FAKETIME_FORCE_MONOTONIC_FIX=0 NO_FAKE_STAT=1 faketime -m --exclude-monotonic -f +366d"
)


@pytest_asyncio.fixture(scope="module", loop_scope="module", autouse=True)
async def packages(world: World) -> None:
    await asyncio.to_thread(write_packages, world.directory)


def path_of(script: Script) -> str:
    return f"{PROGRAMS / script.folder}/bin:/usr/local/bin:/usr/bin"


async def install(world: World, downloads: str, script: Script, image: str = "host") -> None:
    clock, node = (_NEXT_YEAR, "two") if downloads.startswith("replay") else ("", "one")
    # Many images set GRADLE_OPTS.
    env = {"PATH": path_of(script), "GEM_HOME": "/tmp/gems", "GRADLE_OPTS": "-Xmx128m"}
    async with await world.create(
        downloads, node, image=image, env=env, cpu=2, memory="1GiB"
    ) as sandbox:
        await sandbox.files.write(
            "/tmp/key.gpg", (world.directory / "files/debian/key.gpg").read_bytes()
        )
        command = f"mkdir /tmp/app; cd /tmp/app; {clock} bash -ec {shlex.quote(script.text)}"
        assert await run(sandbox, command) == "hello\n"
        log = (await sandbox.connections()).connections
        assert not [each for each in log if each.allow_option == "--downloads direct"]


async def check_modes(world: World, name: str, script: Script, image: str = "host") -> None:
    before = len(world.requests())
    await install(world, "cache", script, image)
    # Only shared requests have the name of the proxy. Those with a body are never cached.
    reads = [each for each in world.requests()[before:] if "content-type" not in each]
    assert [each for each in reads if "prism" not in each["user-agent"]] == []
    await install(world, f"record:{name}", script, image)
    before = len(world.requests())
    await install(world, f"replay:{name}", script, image)
    assert len(world.requests()) == before
    assert (await world.prism.recordings.get(name)).not_recorded == ()


@pytest.mark.parametrize("name", SCRIPTS)
async def test_a_program_works_in_each_mode(world: World, name: str) -> None:
    script = SCRIPTS[name]
    needs.Need(
        script.program, lambda: shutil.which(script.program, path=path_of(script)), "make downloads"
    ).check()
    await check_modes(world, name, script)


async def test_the_apt_of_debian_13_works_in_each_mode(world: World) -> None:
    """It checks signatures with sqv, and has neither apt-key nor gpgv."""

    def write(directory: Path) -> None:
        command = ["mmdebstrap", "--quiet", "--variant=apt", "--include=faketime", "trixie"]
        run_program(*command, directory / "root.tar", "http://deb.debian.org/debian")

    root = await asyncio.to_thread(cached, "debian-13-faketime", write) / "root.tar"
    await world.prismctl("image", "import", "--rootfs", str(root), "trixie:1")
    await check_modes(world, "trixie", SCRIPTS["apt-https"], "trixie:1")


async def test_apt_still_refuses_a_wrong_signature(world: World) -> None:
    script = Script("apt-get", "", apt_script(f"{URL}/forged", SIGNED))
    for mode in ("record", "replay"):
        with pytest.raises(AssertionError, match="BADSIG"):
            await install(world, f"{mode}:forged", script)
