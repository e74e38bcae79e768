"""Docker's own CLI and Compose run privileged containers through `prismctl docker`.

These are virtual machines, so only `make vm` runs this.
"""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_agent.runtime.vm.kernel import find_kernel
from tests import needs
from tests.docker_parity.docker import Docker
from tests.integration.docker_engine import start_engine
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import whole_linux_image

pytestmark = [needs.time_for_vms, pytest.mark.timeout(1800)]

#: A daemon in one container, and its client in an ordinary one: as CI systems do it.
COMPOSE = """
services:
  daemon:
    image: whole-linux:1
    privileged: true
    command:
      - sh
      - -c
      - >-
        containerd & until [ -S /run/containerd/containerd.sock ]; do sleep 1; done;
        exec dockerd --tls=false --host tcp://0.0.0.0:2375 --bridge=none --iptables=false
  client:
    image: whole-linux:1
    depends_on: [daemon]
    environment: {DOCKER_HOST: "tcp://daemon:2375"}
    command:
      - sh
      - -ec
      - >-
        until docker version >/dev/null 2>&1; do sleep 1; done;
        tar -C /bin -c busybox | docker import - inner >/dev/null;
        echo from-client | docker run --rm -i inner /busybox sh -c '/busybox cat; /busybox uname -r'
"""


@pytest.fixture
async def docker(tmp_path: Path) -> AsyncIterator[Docker]:
    """A client of an engine. Its node prefers another runtime, and has whole-linux:1."""
    needs.vm.check()
    flags = ("--runtime=auto", "--on-exit=delete", f"--vm-kernel={find_kernel()}")
    async with Cluster(tmp_path, agents=["one"], agent_flags=flags) as cluster:
        archive = shutil.make_archive(str(tmp_path / "image"), "tar", whole_linux_image())
        cluster.run(f"image import {archive} whole-linux:1")
        with start_engine(cluster, "serve", f"--socket={tmp_path}/docker.sock") as engine:
            try:
                assert "DOCKER_HOST" in engine.stdout.readline()
                yield Docker(tmp_path)
            finally:
                engine.terminate()


def run(docker: Docker, *arguments: str) -> str:
    done = docker.run(*arguments, timeout_s=1500)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    return done.stdout.decode().strip()


def test_docker_runs_in_a_privileged_service_of_compose(docker: Docker, tmp_path: Path) -> None:
    (file := tmp_path / "compose.yaml").write_text(COMPOSE)
    output = run(docker, "compose", "-f", str(file), "-p", "ci", "run", "-T", "client")
    assert output.split() == ["from-client", str(find_kernel()).rpartition("vmlinuz-")[2]]


def test_docker_stop_lets_the_systemd_of_a_container_end_in_order(docker: Docker) -> None:
    # Without the services of the image, whose start takes long under emulation.
    init = ("/sbin/init", "--unit=basic.target")
    run(docker, "run", "-dt", "--name=box", "--cap-add=SYS_ADMIN", "whole-linux:1", *init)
    wait = "until systemctl is-active -q basic.target 2>/dev/null; do sleep 1; done"
    assert run(docker, "exec", "box", "sh", "-c", f"{wait}; cat /proc/1/comm") == "systemd"
    run(docker, "stop", "--time=1000", "box")
    assert run(docker, "inspect", "--format={{.State.ExitCode}}", "box") == "0"
    assert "Basic System" in run(docker, "logs", "box").partition("Stopped target")[2]
