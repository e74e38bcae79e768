"""Fixtures: the cluster that pages expect, with stand-ins for public images and Debian's packages.

The cluster and the reader are in a network namespace. So the ports on the pages are free, and the
mirror of the tests of downloads answers in place of every host on the internet.
"""

import asyncio
import gzip
import json
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio

from tests import needs
from tests.rigs import forks
from tests.rigs.downloads import World, run_world
from tests.rigs.fakes.stand_ins import stand_in
from tests.rigs.image_builder import busybox_image, busybox_layer, file, layer
from tests.rigs.programs import environment, run_program
from tests.rigs.waiting import until

_PYTHON_SERVER: Final = "python3 -m http.server"
#: The file in each Debian package. The stand-in for a server answers HTTP on that server's port.
_PACKAGES: Final = {
    "nginx": ("usr/sbin/nginx", f"exec {_PYTHON_SERVER} 80"),
    "postgresql": ("etc/init.d/postgresql", f"setsid {_PYTHON_SERVER} 5432 >/dev/null 2>&1 &"),
}
#: The programs of the small images, besides busybox. The first program is the image's command.
_PROGRAMS: Final = {
    "postgres:17": {
        "postgres": "trap exit INT TERM; echo ready to accept connections; sleep 1d & wait",
        "pg_isready": "test -f /docker-entrypoint-initdb.d/schema.sql",
    },
    "pytorch/pytorch": {"nvidia-smi": "ls /dev/nvidia?"},
    "node": {"node": "true"},
}
#: The files that the pages expect on the reader's machine.
_FILES: Final = {
    "Dockerfile": "FROM python:3.12-slim\nCOPY src /app\n"
    f"CMD {json.dumps([*_PYTHON_SERVER.split(), '80'])}\n",
    "cert.pem": "a certificate\n",
    "images.txt": "python:3.12-slim\npostgres:17\n",
    "schema.sql": "create table orders ();\n",
    "src/main.py": "print(42)\n",
    "tasks.json": '[{"image": "debian:12"}]',
}


@pytest.fixture
def home(first_files: Path, tmp_path: Path) -> Path:
    """The directory in which the reader follows one page."""
    return shutil.copytree(first_files, tmp_path / "home")


@pytest.fixture(scope="module")
def first_files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("files")
    (folder / "src").mkdir()
    for name, text in _FILES.items():
        (folder / name).write_text(text)
    (folder / "alpine-minirootfs.tar.gz").write_bytes(gzip.compress(busybox_layer(), 1))
    layout = busybox_image(tmp_path_factory.mktemp("my-app"))
    archive = f"docker-archive:{folder}/my-app.tar:my-app:v1"
    run_program("skopeo", "copy", "-q", "--insecure-policy", f"oci:{layout}", archive)
    return folder


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[World]:
    """Three nodes, of which one has GPUs, and a gateway at its default port."""
    needs.programs("curl", "dpkg-scanpackages", "jq", "make", "pkill", "skopeo", "ssh").check()
    parent = tmp_path_factory.mktemp("pages")
    # No page waits for a second replica of an image, which costs much CPU time.
    async with run_world(parent, "--copies=1", hosts=("api.openai.com", "pypi.org")) as made:
        await asyncio.to_thread(_fill_mirror, made.directory / "files")
        (parent / "nfs").mkdir()
        _describe_gpus(parent / "cdi")
        shared = f"--network-volumes={parent}/nfs"
        await made.add_node("worker1", "auto", shared, "--label=disk=ssd")
        await made.add_node("worker2", "namespaces", shared)
        await made.add_node("gpu-1", "namespaces", shared, f"--cdi-spec-dir={parent}/cdi")
        arguments = ["-c", "from prism_gateway.main import main; main()"]
        with (parent / "gateway.log").open("wb") as log:
            gateway = forks.start(
                "prism-gateway",
                [*arguments, f"--api={made.control.api}"],
                environment(),
                log,
                network=made.control.network,
            )
        made.stack.callback(gateway.wait)
        made.stack.callback(gateway.kill)

        async def has_nodes() -> bool:
            return (await made.prismctl("node", "ls")).stdout.count("READY") == len(made.agents)

        await until(has_nodes)
        await _import_images(made, parent)
        yield made


async def _import_images(world: World, parent: Path) -> None:
    async def import_layout(layout: Path, name: str) -> None:
        archive = parent / "image.tar"
        await asyncio.to_thread(run_program, "tar", "-C", layout, "-cf", archive, ".")
        await world.prismctl("image", "import", str(archive), f"--name={name}")

    await import_layout(await asyncio.to_thread(stand_in, "plain"), "python:3.12-slim")
    async with await world.prism.create("python:3.12-slim") as debian:
        source = "deb [trusted=yes] http://deb.debian.org/ ./\n"
        await debian.files.write("/etc/apt/sources.list", source)
        await debian.commit("debian:12")
    for number, (name, programs) in enumerate(_PROGRAMS.items()):
        files = (file(f"bin/{it}", f"#!/bin/sh\n{code}\n", 0o755) for it, code in programs.items())
        layout = busybox_image(
            parent / f"image-{number}", layers=[layer(files)], command=[next(iter(programs))]
        )
        await import_layout(layout, name)


def _describe_gpus(folder: Path) -> None:
    paths = [{"path": f"/dev/nvidia{it}", "hostPath": "/dev/full"} for it in range(8)]
    devices = [
        {"name": str(number), "containerEdits": {"deviceNodes": [path]}}
        for number, path in enumerate(paths)
    ]
    folder.mkdir()
    (folder / "gpus.json").write_text(json.dumps({"kind": "nvidia.com/gpu", "devices": devices}))


def _fill_mirror(files: Path) -> None:
    (files / "v1").mkdir()
    (files / "v1/models").write_text('{"object": "list"}')
    for name, (path, code) in _PACKAGES.items():
        with tempfile.TemporaryDirectory() as source:
            control = Path(source, "DEBIAN/control")
            program = Path(source, path)
            control.parent.mkdir()
            control.write_text(
                f"Package: {name}\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: a\n"
            )
            program.parent.mkdir(parents=True)
            program.write_text(f"#!/bin/sh\n{code}\n")
            program.chmod(0o755)
            Path(source).chmod(0o755)
            run_program("dpkg-deb", "-b", source, files)
    index = run_program("dpkg-scanpackages", ".", cwd=files)
    (files / "Packages").write_text(index.stdout)
