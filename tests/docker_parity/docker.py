"""A real Docker daemon with its files in one directory."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.docker_parity.cases import SECRET, Case
from tests.docker_parity.images import FAILS, base_images, describe
from tests.rigs.image_builder import cached

_START_TIMEOUT_S: Final = 60
_COMMAND_TIMEOUT_S: Final = 300
#: The daemon writes to /run and /opt whatever its options are.
_START: Final = """
mount -t tmpfs none /run && mount -t tmpfs none /opt &&
exec dockerd --config-file="$0/daemon.json" --data-root="$0/data" --host="$DOCKER_HOST" "$@"
"""
_WITHOUT_NETWORK: Final = ("--iptables=false", "--ip6tables=false", "--bridge=none")


def _fetch(directory: Path) -> None:
    subprocess.check_call([Path(__file__).with_name("fetch.sh"), directory])


def programs() -> Path:
    """Return the directory into which Docker's packages are unpacked."""
    return cached("docker-2", _fetch)


class Docker:
    """The client of the daemon in a directory."""

    def __init__(self, directory: Path) -> None:
        root = programs()
        plugins = {"cliPluginsExtraDirs": [f"{root}/usr/libexec/docker/cli-plugins"]}
        (directory / "config.json").write_text(json.dumps(plugins))
        self.environment = {
            "PATH": f"{root}/usr/bin:{root}/usr/sbin:{os.defpath}:/usr/sbin",
            "DOCKER_HOST": f"unix://{directory}/docker.sock",
            "DOCKER_CONFIG": str(directory),
            "BUILDX_GIT_INFO": "0",
            "SECRET": SECRET.decode(),
        }

    def run(
        self, *arguments: str, data: bytes = b"", timeout_s: float = _COMMAND_TIMEOUT_S
    ) -> subprocess.CompletedProcess[bytes]:
        """Run the command `docker`."""
        return subprocess.run(
            ("docker", *arguments),
            input=data,
            env=self.environment,
            capture_output=True,
            timeout=timeout_s,
            check=False,
        )

    def build(self, case: Case, directory: Path) -> tuple[list[str], str]:
        """Return what is in the image of a case, and the error if there is no image."""
        options = [f"--build-arg={name}={value}" for name, value in case.args.items()]
        options += [f"--target={case.target}", "--secret=id=key,env=SECRET", "--network=none"]
        done = self.run("build", "--quiet", *options, str(directory))
        if done.returncode:
            return FAILS, done.stderr.decode(errors="replace").strip().splitlines()[-1]
        saved = self.run("save", done.stdout.decode().strip())
        saved.check_returncode()
        return describe(saved.stdout), ""


@contextmanager
def daemon(directory: Path) -> Iterator[Docker]:
    """Run a daemon that has the base images and reaches no network, in a new directory."""
    with empty_daemon(directory, has_network=False) as docker:
        for archive in base_images().values():
            docker.run("load", data=archive).check_returncode()
        yield docker


@contextmanager
def empty_daemon(directory: Path, *, has_network: bool) -> Iterator[Docker]:
    """Run a daemon without images, in a new directory.

    Args:
        directory: Where its files are.
        has_network: Whether it adds its bridge and its firewall rules to the network namespace of
            this process. Without that, it gets an empty namespace.
    """
    directory.mkdir()
    (directory / "daemon.json").write_text("{}")
    docker = Docker(directory)
    log = directory / "log"
    command = ["unshare", "--mount", "sh", "-c", _START, str(directory)]
    if not has_network:
        command = ["unshare", "--net", *command, *_WITHOUT_NETWORK]
    trusted = {"SSL_CERT_FILE": os.environ.get("SSL_CERT_FILE", "")}
    environment = docker.environment | trusted
    with (
        log.open("wb") as file,
        subprocess.Popen(command, env=environment, stdout=file, stderr=file) as process,
    ):
        try:
            deadline_s = time.monotonic() + _START_TIMEOUT_S
            while docker.run("version").returncode:
                if process.poll() is not None or time.monotonic() > deadline_s:
                    raise RuntimeError(f"Docker does not start:\n{log.read_text()}")
                time.sleep(0.2)
            yield docker
        finally:
            process.terminate()
