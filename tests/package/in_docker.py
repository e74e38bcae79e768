"""Builds the container image with a real Docker, and runs `prismctl up` in it: `make image-test`.

The argument is the Debian package. The daemon has no network, so the base image is made here.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.docker_parity.docker import Docker, empty_daemon
from tests.rigs.image_builder import cached

#: What the Dockerfile would download.
_PACKAGES = (
    "python3,adduser,ca-certificates,e2fsprogs,libnghttp2-14,libseccomp2,iproute2,nftables,tini"
)
_UNCONFINED = " ".join(
    f"--security-opt {each}=unconfined" for each in ("seccomp", "apparmor", "systempaths")
)
#: The flags of `docker run`, a script, and a text that the script must print.
_CASES = (
    ("", "! prismctl up", _UNCONFINED),
    (_UNCONFINED, "prismctl up", "Missing here: limits"),
    ("--privileged", "prismctl up && prismctl run --runtime gvisor dmesg", "Starting gVisor"),
)
_OPTIONS = "--rm --user=0 --network=none -e PRISM_AGENTS=1 -v /data -e PRISM_RUN_DIR=/data/prism"


def _write_base(directory: Path) -> None:
    options = ("--quiet", "--variant=minbase", f"--include={_PACKAGES}")
    subprocess.check_call(["mmdebstrap", *options, "bookworm", directory / "root.tar"])


def _build(docker: Docker, package: str) -> None:
    base = cached("container-base-1", _write_base) / "root.tar"
    docker.run("import", str(base), "localhost/debian").check_returncode()
    environment = {**os.environ, **docker.environment}
    environment |= {"BUILDER": "docker", "BASE": "localhost/debian", "NETWORK": "none"}
    subprocess.check_call(["deploy/container/build.sh", package, "prism"], env=environment)


def _passes(docker: Docker, flags: str, script: str, expected: str) -> bool:
    script = f"exec 2>&1; {script}; status=$?; prismctl down --delete-data && exit $status"
    done = docker.run("run", *_OPTIONS.split(), *flags.split(), "prism", "sh", "-c", script)
    output = (done.stdout + done.stderr).decode()
    has_passed = done.returncode == 0 and expected in " ".join(output.split())
    print(f"{output}image-test: {'passed' if has_passed else 'FAILED'}: docker run {flags}")
    return has_passed


def main() -> int:
    with (
        tempfile.TemporaryDirectory() as scratch,
        empty_daemon(Path(scratch, "docker"), has_network=False) as docker,
    ):
        _build(docker, sys.argv[1])
        failed = [case for case in _CASES if not _passes(docker, *case)]
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
